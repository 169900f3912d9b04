//! Hands lock requests from the admin port to a data core for authorization.
//!
//! Invariant: the admin port has no authorization logic of its own, so sessions, rate limits and
//! condition keys work as on the S3 port. Starts on the control thread and ends on core 0.

use std::{net::IpAddr, rc::Rc};

use stria_http::Head;
use stria_s3::{ErrorCode, S3Error};
use tokio::sync::oneshot;

use super::{CoreMessage, Cores};
use crate::{
    admin::locks::LockRequest,
    context::CoreState,
    handlers::locks::{Received, authorize},
};

/// A lock request that waits for a data core's decision.
pub struct LockAuthorization {
    head: Head,
    path: String,
    peer: IpAddr,
    reply: oneshot::Sender<Result<LockRequest, S3Error>>,
}

impl LockAuthorization {
    /// Decides on the request and sends the result to the control thread. Runs on a data core.
    pub async fn run(self: Box<Self>, state: Rc<CoreState>) {
        let peer = Some(state.shared.proxies.client_of(&self.head, self.peer));
        let received = Received { head: &self.head, path: &self.path, peer, tls_version: None };
        let decision = authorize(&state, received, None).await;
        // The send fails only if the client has disconnected.
        let _ = self.reply.send(decision);
    }
}

impl Cores {
    /// Authorizes a lock request. `path` is the part of its path that follows `/locks`.
    ///
    /// # Errors
    /// Those of [`authorize`], or `ServiceUnavailable` if the core has ended.
    pub async fn authorize_lock(
        &self,
        head: Head,
        path: String,
        peer: IpAddr,
    ) -> Result<LockRequest, S3Error> {
        let (reply, decision) = oneshot::channel();
        let message = CoreMessage::AuthorizeLock(Box::new(LockAuthorization { head, path, peer, reply }));
        self.0[0].send(message).await;
        decision.await.unwrap_or_else(|_| Err(ErrorCode::ServiceUnavailable.into()))
    }
}
