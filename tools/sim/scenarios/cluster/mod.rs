//! Directed tests of a simulated cluster.

mod backfill_tests;
mod catch_up_tests;
mod consistency_tests;
mod copies_tests;
mod correlated_tests;
mod data_link_tests;
mod disaster_tests;
mod erasure_tests;
mod host_tests;
mod idle_tests;
mod peering_tests;
mod repair_tests;
mod restart_tests;
mod space_tests;
mod stop_tests;
mod tests;
mod wal_tests;
