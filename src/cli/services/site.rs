//! `stria site`: links stores in several regions, and moves the primary role between them.

use clap::{Args, Subcommand};
use stria_api::{
    routes::*,
    sites::{BucketPlacementSettings, CONFLICTS_MAX, MeshStatus, SiteSettings},
};

use super::Services;
use crate::{
    flags::{Confirmation, read_file},
    iam::IamError,
    other_store::{RemoteKey, http_url},
    output::{Report, show_on_stderr},
};

#[derive(Subcommand)]
pub enum SiteVerb {
    /// Link a store that has no buckets as a new site, with its root key, which is used only once
    Add(AddArgs),
    /// Show the state, lag and clock offset of each site
    List,
    /// Show or set where a bucket is written and stored
    Bucket {
        /// Name of the bucket
        bucket: String,
        /// active: every site writes; home: only the home site writes; local: no copy leaves the
        /// home site
        #[arg(long, value_parser = ["active", "home", "local"])]
        mode: Option<String>,
        /// Make this site the bucket's home
        #[arg(long, value_name = "SITE", requires = "mode")]
        home: Option<String>,
    },
    /// List the newest 1,000 concurrent writes of the last 30 days
    Conflicts {
        /// Name of the bucket
        bucket: String,
    },
    /// Make this site the primary, after the present one has sent all its writes
    Promote {
        /// Do not wait for the present primary; use this if it is lost
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Unlink a site, after it has sent all its writes
    Remove {
        /// The site's --site
        name: String,
        /// Give up its unsent writes and local buckets; use this if it is lost
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Send all versions to the other sites again
    Resync,
}

#[derive(Args)]
pub struct AddArgs {
    /// The site's --site
    name: String,
    /// The site's S3 port, as s3+https://HOST
    url: String,
    #[command(flatten)]
    key: RemoteKey,
    /// Also trust the certificates in this PEM file
    #[arg(long, value_name = "FILE")]
    ca_file: Option<String>,
    /// Make the site refuse writes from clients
    #[arg(long)]
    read_only: bool,
}

pub fn run(verb: SiteVerb, services: &mut Services) -> Result<Report, IamError> {
    let (mesh, shown) = match verb {
        SiteVerb::Add(AddArgs { name, url, key, ca_file, read_only }) => {
            let root = key.for_server()?.complete(&url)?;
            let settings = SiteSettings {
                url: http_url(&url),
                user: root.access_key.clone(),
                secret: root.secret_key.0.clone(),
                read_only,
                ca_pem: ca_file.as_deref().map(read_file).transpose()?,
            };
            let shown = format!("Added site {name}. To see it catch up: stria site list");
            (services.call::<AddSite>(&[&name], &settings)?, shown)
        }
        SiteVerb::List => {
            let mesh = services.call::<GetSites>(&[], &())?;
            let shown = status(&mesh);
            (mesh, shown)
        }
        SiteVerb::Bucket { bucket, mode, home } => {
            let placed = match mode {
                Some(mode) => {
                    services.call::<PlaceBucket>(&[&bucket], &BucketPlacementSettings { mode, home })?
                }
                None => services.call::<GetBucketPlacement>(&[&bucket], &())?,
            };
            let shown =
                format!("Bucket {bucket} is in {} mode, and its home is {}.", placed.mode, placed.home);
            return Ok(Report::new(shown, &placed));
        }
        SiteVerb::Conflicts { bucket } => {
            let list = services.call::<ListConflicts>(&[&bucket], &())?;
            if list.conflicts.len() >= CONFLICTS_MAX {
                show_on_stderr(format_args!(
                    "warning: only the newest {CONFLICTS_MAX} conflicts are listed\nhint: the versions of older ones remain; see `aws s3api list-object-versions`"
                ));
            }
            let shown = table!("conflicts", &list.conflicts; time, key, winner.site, winner.version_id, loser.site, loser.version_id);
            return Ok(Report::new(shown, &list));
        }
        SiteVerb::Promote { force, confirmation } => {
            if force {
                confirmation.ask("Changes that the present primary has not sent may be lost")?;
            }
            (services.force_if::<PromoteSite>(force, &[])?, "This site is the primary.".to_owned())
        }
        SiteVerb::Remove { name, force, confirmation } => {
            confirmation.ask(&match force {
                true => format!("The unsent writes and local buckets of site {name} are given up"),
                false => format!("Site {name} can rejoin only as a new store without buckets"),
            })?;
            (services.force_if::<RemoveSite>(force, &[&name])?, format!("Removed site {name}."))
        }
        SiteVerb::Resync => (
            services.call::<ResyncSites>(&[], &())?,
            "Started a resync. To follow it: stria site list".to_owned(),
        ),
    };
    mesh.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    Ok(Report::new(shown, &mesh))
}

fn status(MeshStatus { site, primary, term, sites, .. }: &MeshStatus) -> String {
    if sites.iter().all(|other| other.name == *site) {
        return format!(
            "Site {site} has no peers. To add one: stria site add NAME URL --remote-access-key KEY --remote-secret-file FILE"
        );
    }
    let mut shown = format!("This is site {site}. The primary is {primary} (term {term}).\n");
    shown += &table!("sites", sites; name, state, read_only, pending, scans, failed, lag_seconds, rtt_ms, clock_offset_ms, url);
    if sites.iter().any(|site| site.state == "skewed") {
        shown += "Clocks differ by more than 500 ms, which delays replication. Check NTP at each site.";
    }
    shown
}
