//! Changes of the settings that grant access to a bucket, by callers whom those settings can bind.
//!
//! A change that is on its way to the log must not undo the revocation of its caller. It therefore
//! commits only if the setting still has the value under which the caller was authorized. So that a
//! caller who keeps rewriting the setting cannot make all other changes fail, the signers on each
//! host take turns. A change that loses against another host keeps its turn, is authorized again,
//! and is repeated.

use std::convert::Infallible;

use stria_env::Env;
use stria_meta::{Command, ControlError, MetaError};
use stria_s3::{ErrorCode, S3Error};
use tokio::sync::oneshot;

use super::{Caller, Changed, CoreState, control::ControlRequest};

/// The most proposals of one change.
const ATTEMPTS_MAX: u64 = 32;
/// The pause before a proposal that would repeat the previous one grows by this many nanoseconds.
/// A linked site learns late of the change that has won.
const LAG_STEP_NS: u64 = 20_000_000;

/// The right to change who may access a bucket. Dropping it lets the next change begin.
pub type AccessTurn = oneshot::Sender<Infallible>;

/// Commits `command`, which must be a `SetConfig`, unless `caller` loses its access first.
///
/// # Errors
/// As [`CoreState::change`].
pub async fn change_access(
    state: &CoreState,
    caller: Caller<'_>,
    mut command: Command,
) -> Result<Changed, S3Error> {
    state.record_change(caller, &command);
    let Command::SetConfig { id, .. } = command else { unreachable!("only a configuration grants access") };
    let attempts = async {
        let signer = caller.holder.signer();
        let turn = state.send_control(|reply| ControlRequest::TakeAccessTurn(id, signer, reply)).await?;
        let _turn = turn.map_err(|_| ErrorCode::ServiceUnavailable)?;
        for attempt in 0..ATTEMPTS_MAX {
            if !state.is_still_authorized(caller) {
                break;
            }
            let hash = current_hash(state, &command);
            if let Command::SetConfig { expected, .. } = &mut command {
                *expected = Some(hash);
            }
            match state.propose(command.clone()).await? {
                Err(ControlError::Refused(MetaError::ConfigChanged)) => {}
                changed => return Ok(changed),
            }
            if current_hash(state, &command) == hash {
                state.env.sleep(attempt * LAG_STEP_NS).await;
            }
        }
        Err(ErrorCode::SlowDown.into())
    };
    state.change_by(caller, attempts).await
}

/// Returns the hash of the configuration that `command` sets, as this core knows it.
fn current_hash(state: &CoreState, command: &Command) -> u64 {
    let Command::SetConfig { bucket, config, .. } = command else { return 0 };
    state.bucket(bucket).map_or(0, |bucket| bucket.config_hash(config))
}
