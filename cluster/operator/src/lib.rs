//! The Kubernetes operator of Stria. It runs a pod and a volume claim for each host of a
//! [`StriaCluster`](resource::StriaCluster).
//!
//! Each reconciliation reads the state again (`observed`), derives the possible steps from it with
//! a pure function (`plan`), carries out one of them (`reconcile`), and reports (`status`). It
//! keeps nothing in memory. The module `plan` explains why that is safe at any point of
//! interruption.

mod admin;
mod manifests;
mod observed;
mod plan;
mod reconcile;
pub mod resource;
mod roster;
mod status;

pub use reconcile::run;
