//! A signal that ends waits on any thread.

use tokio::sync::watch;

/// A flag that is set once and that tasks can wait for. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Cancellation(watch::Sender<bool>);

impl Cancellation {
    /// Sets the flag. Returns `false` if it was already set.
    pub fn cancel(&self) -> bool {
        !self.0.send_replace(true)
    }

    /// Whether the flag is set.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        *self.0.borrow()
    }

    /// Runs `work` until it completes or the flag is set. Returns `None` in the latter case.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut flag = self.0.subscribe();
        // Release the flag's lock before `work` is dropped, because its destructors may use it.
        let is_set = async move { drop(flag.wait_for(|is_set| *is_set).await) };
        tokio::select! {
            biased;
            () = is_set => None,
            output = work => Some(output),
        }
    }
}
