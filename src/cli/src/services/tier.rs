//! `stria tier`: manages the S3 endpoints to which storage classes move their data.

use stria_api::{
    routes::services::*,
    tiers::{TierList, TierSettings},
};

use super::Invocation;
use crate::iam::IamError;

pub(super) fn run(invocation: &Invocation<'_>, verb: &str) -> Result<(), IamError> {
    let (class, tier) = (|| invocation.name("CLASS"), &["CLASS"]);
    let (tiers, shown) = match verb {
        "set" => {
            let settings = TierSettings {
                remote: invocation.name("remote"),
                bucket: invocation.name("bucket"),
                prefix: invocation.given("prefix"),
                gzip: invocation.flags.get_one("gzip").copied(),
            };
            let shown = format!(
                "Objects of class {} now move to bucket {}. To move them at once: stria tier run LOCAL_BUCKET",
                class(),
                settings.bucket
            );
            (invocation.call::<SetTier>(tier, &settings)?, shown)
        }
        "remove" => (invocation.call::<RemoveTier>(tier, &())?, format!("Removed the tier of {}.", class())),
        "take-over" => {
            (invocation.call::<TakeOverTier>(tier, &())?, format!("This store owns the tier of {}.", class()))
        }
        "run" => {
            let activity = format!("Tiering {}", invocation.name("BUCKET"));
            let result = invocation.call_with_spinner::<RunTiering>(&["BUCKET"], &activity)?;
            let shown = format!(
                "Moved {} objects and parts ({}), and deleted {} unused segments.",
                result.moved_bodies,
                indicatif::BinaryBytes(result.moved_bytes),
                result.deleted_segments
            );
            return invocation.print(&result, &shown);
        }
        _ => {
            let tiers = invocation.call::<ListTiers>(&[], &())?;
            let shown = status(&tiers);
            (tiers, shown)
        }
    };
    invocation.print(&tiers, &shown)
}

fn status(TierList { tiers }: &TierList) -> String {
    let mut shown =
        table!("tiers", tiers; class, remote, bucket, state, segments, objects, live_bytes, stored_bytes);
    if let missing @ 1.. = tiers.iter().map(|tier| tier.missing_segments).sum::<u64>() {
        shown += &format!(
            "warning: {missing} segments are MISSING from their tiers, and their objects are unreadable\n\
             hint: the log names them; put them back, or use `stria restore --bucket`"
        );
    }
    shown
}
