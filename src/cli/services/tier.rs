//! `stria tier`: manages the S3 endpoints to which storage classes move their data.

use clap::{Subcommand, value_parser};
use stria_api::{
    routes::*,
    tiers::{TierList, TierSettings},
};
use stria_base::counted;

use super::{Services, with_spinner};
use crate::{iam::IamError, output::Report};

#[derive(Subcommand)]
pub enum TierVerb {
    /// Store the objects of a storage class at an S3 endpoint, or change that tier's settings
    Add {
        /// A storage class, such as STANDARD_IA or GLACIER
        class: String,
        /// A remote whose URL starts with s3+
        #[arg(long, value_name = "NAME")]
        remote: String,
        /// An existing bucket at that remote
        #[arg(long)]
        bucket: String,
        /// Put all objects below this prefix
        #[arg(long)]
        prefix: Option<String>,
        /// Compress at this level; 0 turns compression off [default: 6]
        #[arg(long, value_name = "LEVEL", value_parser = value_parser!(u32).range(0..=9))]
        gzip: Option<u32>,
    },
    /// Show the objects and bytes in each tier
    List,
    /// Remove a tier that no longer has any data
    Remove {
        /// A storage class, such as STANDARD_IA or GLACIER
        class: String,
    },
    /// Let a restored store change a tier in place of its original
    TakeOver {
        /// A storage class, such as STANDARD_IA or GLACIER
        class: String,
        /// Confirm that no other store needs the tier
        #[arg(long)]
        force: bool,
    },
    /// Apply a bucket's lifecycle rules and move its cold objects now, and wait for that
    Run {
        /// Name of the bucket
        bucket: String,
        /// Also read all of the bucket's data in the tiers, and verify its checksums
        #[arg(long)]
        verify: bool,
    },
}

pub fn run(verb: TierVerb, services: &mut Services) -> Result<Report, IamError> {
    Ok(match verb {
        TierVerb::Add { class, remote, bucket, prefix, gzip } => {
            let shown = format!(
                "Objects of class {class} now move to bucket {bucket}. To move them at once: stria tier run LOCAL_BUCKET\n\
                 hint: never let a lifecycle rule of {bucket} expire or archive objects"
            );
            let tiers =
                services.call::<SetTier>(&[&class], &TierSettings { remote, bucket, prefix, gzip })?;
            tiers.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
            Report::new(shown, tiers)
        }
        TierVerb::List => {
            let tiers = services.call::<ListTiers>(&[], &())?;
            Report::new(status(&tiers), &tiers)
        }
        TierVerb::Remove { class } => {
            Report::new(format!("Removed the tier of {class}."), services.wait_for::<RemoveTier>(&[&class])?)
        }
        TierVerb::TakeOver { class, force } => Report::new(
            format!("This store owns the tier of {class}."),
            services.force_if::<TakeOverTier>(force, &[&class])?,
        ),
        TierVerb::Run { bucket, verify } => {
            let result = with_spinner(&format!("Tiering {bucket}"), || {
                services.wait_with_flag::<RunTiering>("verify", verify, &[&bucket])
            })?;
            let shown = format!(
                "This run moved {} ({}), deleted {}, and verified {}.\n\
                 Background passes may have moved more; `stria tier list` shows the totals.",
                counted(result.moved_bodies, "object or part", "objects and parts"),
                indicatif::BinaryBytes(result.moved_bytes),
                counted(result.deleted_segments, "unused segment", "unused segments"),
                indicatif::BinaryBytes(result.verified_bytes)
            );
            Report::new(shown, result)
        }
    })
}

fn status(TierList { tiers, .. }: &TierList) -> String {
    let mut shown =
        table!("tiers", tiers; class, remote, bucket, state, segments, objects, live_bytes, stored_bytes);
    if let missing @ 1.. = tiers.iter().map(|tier| tier.missing_segments).sum::<u64>() {
        shown += &format!(
            "warning: {} MISSING or corrupt, and the objects there are unreadable\n\
             hint: the log names them; put them back, or use `stria restore --bucket NAME --overwrite`",
            counted(missing, "segment is", "segments are")
        );
    }
    shown
}
