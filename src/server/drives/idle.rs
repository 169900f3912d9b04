//! Starts the drives that were missing at the start, and have returned since.

use std::{rc::Rc, time::Duration};

use stria_api::drives::DriveCondition;
use stria_datadir::drives::{
    DriveSpec,
    inventory::{IdleDrive, Inventory},
    record::{inspect, inspect_all},
};

use super::{DriveManager, managed::ManagedDrive};
use crate::{admin::period::next_period, serve::blocking};

/// The time between two inspections of an idle drive.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(2);
/// The most inspections between two attempts to admit a refused drive.
const INSPECTIONS_PER_ATTEMPT_MAX: u64 = 32;

impl DriveManager {
    fn is_idle(&self, spec: &DriveSpec) -> bool {
        !self.host.is_stopping() && self.idle.borrow().iter().any(|idle| idle.spec == *spec)
    }

    /// Inspects an idle drive until it runs. A drive that hangs occupies one thread.
    ///
    /// An attempt to admit the drive reads all drives of the host, so the attempts back off
    /// exponentially for as long as a refused drive stays in place.
    pub(super) async fn await_return(self: Rc<Self>, spec: DriveSpec) {
        let mut times_seen: u64 = 0;
        while self.is_idle(&spec) {
            next_period(INSPECTION_INTERVAL).await;
            let to_inspect = spec.clone();
            let is_formatted = blocking(move || inspect(to_inspect).formatted().is_some()).await;
            times_seen = if is_formatted { times_seen + 1 } else { 0 };
            let is_due =
                times_seen.is_power_of_two() || times_seen.is_multiple_of(INSPECTIONS_PER_ATTEMPT_MAX);
            if is_formatted && is_due {
                self.admit(&spec).await;
            }
        }
    }

    /// Starts a formatted drive if it passes the checks of a start.
    async fn admit(&self, spec: &DriveSpec) {
        // A drive that is still starting needs its device too.
        let is_in_use = |state: DriveCondition| state.is_working() || state == DriveCondition::Starting;
        let running = self.drives().into_iter().filter(|other| is_in_use(other.condition().0));
        let mut specs = Vec::from_iter(running.map(|other| other.member.spec.clone()));
        specs.push(spec.clone());
        let config = self.config.clone();
        let mut inventory = blocking(move || Inventory::read(&config, inspect_all(&specs))).await;
        if let Ok(inventory) = &mut inventory {
            super::copies::set_aside_other_recoveries(inventory).await;
        }
        let _changing = self.changing.lock().await;
        if !self.is_idle(spec) {
            return;
        }
        let Inventory { members, idle } = match inventory {
            Ok(inventory) => inventory,
            Err(error) => return self.set_problem(spec, error.to_string().replace('\n', "; ")),
        };
        let Some(drive) = members.into_iter().find(|drive| drive.spec == *spec) else {
            let found = idle.into_iter().find(|idle| idle.spec == *spec);
            return found.into_iter().for_each(|idle| self.set_problem(spec, idle.problem));
        };
        let conflicts = |other: &Rc<ManagedDrive>| {
            other.id() == drive.record.id || other.member.record.server != drive.record.server
        };
        if let Some(other) = self.drives().into_iter().find(conflicts) {
            let problem = format!("it is a copy of {}, or belongs to another server", other.member.spec);
            return self.set_problem(spec, problem);
        }
        tracing::info!(drive_id = drive.record.id, drive = %spec, "a missing drive has returned");
        self.idle.borrow_mut().retain(|idle| idle.spec != *spec);
        self.drives.borrow_mut().push(ManagedDrive::start(drive, &self.host));
        self.update_entries();
    }

    fn set_problem(&self, spec: &DriveSpec, problem: String) {
        let mut idle = self.idle.borrow_mut();
        if let Some(idle) = idle.iter_mut().find(|idle| idle.spec == *spec && idle.problem != problem) {
            tracing::warn!(drive = %spec, problem, "cannot use a drive that has returned");
            *idle = IdleDrive { spec: spec.clone(), state: DriveCondition::Failed, problem };
        }
    }
}
