//! Calls about several placement groups at once, such as listings.
//!
//! Invariant: one call is about placement groups that one core answers for, at the node that leads in them.

use stria_base::PgId;
use stria_engine::{EngineError, Operation};
use stria_env::{Env, sync::join_all};

use crate::Router;

/// How long placement groups whose primaries change are divided anew, nanoseconds.
const PATIENCE_NS: u64 = 10_000_000_000;

impl<E: Env> Router<E> {
    /// Runs a call for each owner core of these placement groups, all at the same time, and returns the answers; `call` makes the call for those of one
    /// core. Where primaries change meanwhile, their placement groups are divided anew.
    ///
    /// # Errors
    /// The first error of a call; those of [`Router::call`].
    pub async fn call_each<T, O>(
        &self,
        pgs: impl Iterator<Item = PgId>,
        call: impl Fn(Vec<PgId>) -> O,
    ) -> Result<Vec<T>, EngineError>
    where
        O: Operation<Output = Result<T, EngineError>>,
    {
        let until_ns = self.env().mono_ns() + PATIENCE_NS;
        let (mut left, mut answers) = (pgs.collect::<Vec<_>>(), Vec::new());
        while !left.is_empty() {
            let parts = self.by_owner(std::mem::take(&mut left));
            let calls = parts.iter().map(|pgs| self.call_for(pgs, call(pgs.clone())));
            for (pgs, answer) in parts.iter().zip(join_all(calls).await) {
                match answer {
                    Ok(answer) => answers.push(answer),
                    Err(EngineError::WrongShard) if self.env().mono_ns() < until_ns => left.extend(pgs),
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(answers)
    }

    /// Divides placement groups into those that one call can be about.
    fn by_owner(&self, pgs: Vec<PgId>) -> Vec<Vec<PgId>> {
        if let Some(cluster) = self.cluster() {
            return cluster.by_owner(pgs.into_iter(), self.core_count());
        }
        let mut parts: Vec<Vec<PgId>> = self.cores().map(|_| Vec::new()).collect();
        pgs.into_iter().for_each(|pg| parts[usize::from(self.owner(pg).0)].push(pg));
        parts.retain(|part| !part.is_empty());
        parts
    }

    async fn call_for<T, O>(&self, pgs: &[PgId], operation: O) -> Result<T, EngineError>
    where
        O: Operation<Output = Result<T, EngineError>>,
    {
        match self.cluster() {
            Some(cluster) => O::output(cluster.call_all(self, pgs, operation.into()).await?),
            None => self.call_core(self.owner(pgs[0]), operation).await,
        }
    }
}
