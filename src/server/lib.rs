//! The process of `stria serve`: its threads, its admin port and its background services.
//!
//! The only entry point is [`run`]. It is not generic, so all of the server's code is generated
//! here or below, and the binary only links it. Each module imports only from those listed after
//! it:
//!
//! | Module | Contents |
//! |---|---|
//! | `drives` | the drives of the host: starts, restarts, adds and removes them |
//! | `serve` | the host, its data cores, and the life cycle of a drive |
//! | `admin` | the admin port: health, metrics and operator commands |
//! | `services` | lifecycle, tiers, notifications, replication, sites, and their management API |
//! | `task` | spawns the tasks of the control thread |

#![expect(
    clippy::disallowed_methods,
    reason = "startup and the control thread may block, spawn threads and read files; data cores use Env"
)]

mod admin;
mod drives;
mod launch;
mod serve;
mod services;
mod task;

pub use launch::run;
