//! Tests of the simulated disks, scheduler and network.

mod net_tests;
mod tests;
