//! `stria site`: links stores in several regions, and moves the primary role between them.

use stria_api::{
    routes::services::*,
    sites::{BucketPlacementSettings, MeshStatus, SiteSettings},
};

use super::Invocation;
use crate::{iam::IamError, target::normalize_url};

pub(super) fn run(invocation: &Invocation<'_>, verb: &str) -> Result<(), IamError> {
    let (mesh, shown) = match verb {
        "add" => {
            let settings = SiteSettings {
                url: normalize_url(&invocation.name("URL")),
                user: invocation.name("user"),
                secret: invocation.secret()?.expect("clap demands it"),
                read_only: invocation.flags.get_flag("read-only"),
                ca_pem: invocation.file("ca-file")?,
            };
            let shown =
                format!("Added site {}. To see it catch up: stria site list", invocation.name("NAME"));
            (invocation.call::<AddSite>(&["NAME"], &settings)?, shown)
        }
        "list" => {
            let mesh = invocation.call::<GetSites>(&[], &())?;
            let shown = status(&mesh);
            (mesh, shown)
        }
        "bucket" => {
            let placed = match invocation.given("mode") {
                Some(mode) => {
                    let settings = BucketPlacementSettings { mode, home: invocation.given("home") };
                    invocation.call::<PlaceBucket>(&["BUCKET"], &settings)?
                }
                None => invocation.call::<GetBucketPlacement>(&["BUCKET"], &())?,
            };
            let shown = format!(
                "Bucket {} is in {} mode, and its home is {}.",
                placed.bucket, placed.mode, placed.home
            );
            return invocation.print(&placed, &shown);
        }
        "conflicts" => {
            let list = invocation.call::<ListConflicts>(&["BUCKET"], &())?;
            let shown = table!("conflicts", &list.conflicts; time, key, winner.site, winner.version_id, loser.site, loser.version_id);
            return invocation.print(&list, &shown);
        }
        "promote" => (invocation.call::<PromoteSite>(&[], &())?, "This site is the primary.".to_owned()),
        "remove" => (
            invocation.call::<RemoveSite>(&["NAME"], &())?,
            format!("Removed site {}.", invocation.name("NAME")),
        ),
        _ => (
            invocation.call::<ResyncSites>(&[], &())?,
            "Started a resync. To follow it: stria site list".to_owned(),
        ),
    };
    invocation.print(&mesh, &shown)?;
    mesh.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    Ok(())
}

fn status(MeshStatus { site, primary, term, sites, .. }: &MeshStatus) -> String {
    if sites.iter().all(|other| other.name == *site) {
        return format!(
            "Site {site} has no peers. To add one: stria site add NAME URL --user KEY --secret SECRET"
        );
    }
    let mut shown = format!("This is site {site}. The primary is {primary} (term {term}).\n");
    shown += &table!("sites", sites; name, state, read_only, pending, scans, failed, lag_seconds, rtt_ms, clock_offset_ms, url);
    if sites.iter().any(|site| site.state == "skewed") {
        shown += "Clocks differ by more than 500 ms, which delays replication. Check NTP at each site.";
    }
    shown
}
