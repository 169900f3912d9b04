//! Lists, adds, removes and replaces drives, and keeps the cluster map in step with the drives.
//!
//! A replacement has two steps. The new drive is formatted with a record that names the node it
//! replaces. Once the new node is up, [`DriveServer::reconcile`] starts the removal of the old one.
//! A crash between the steps therefore only delays the second.

use std::{rc::Rc, time::Duration};

use stria_api::{
    client,
    cluster::NodeRole,
    drives::{DriveState, DriveStatus, Member, Membership},
};
use stria_datadir::drives::{
    DriveSpec, InventoryError, NODE_ID_STRIDE, inventory,
    inventory::{NodeDrives, seed_address},
    record::DriveRecord,
};
use tokio::{
    task::{spawn_blocking, spawn_local},
    time::{sleep, timeout},
};

use super::{DriveError, DriveServer, client::NodeRequest, node::DriveNode};
use crate::serve::ports::bind;

const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(5);
/// A node that has failed this often in a row is marked out without the usual delay.
const FAILURES_BEFORE_OUT: u32 = 3;

fn refused<T>(message: impl Into<String>) -> Result<T, DriveError> {
    Err(DriveError::Refused(message.into()))
}

fn stays(member: &Member) -> bool {
    !matches!(member.state, NodeRole::Leaving | NodeRole::Removed)
}

/// Refuses to give up a node without which some quorum is lost.
fn check_not_needed(member: &Member) -> Result<(), DriveError> {
    let needed_by = match member.dependent_pgs {
        0 if !member.is_needed_for_raft => return Ok(()),
        0 => "the Raft voters have".to_owned(),
        pgs => format!("{pgs} placement groups have"),
    };
    refused(format!(
        "{needed_by} no quorum without node {}\nhint: bring back the drives that are down; if they are lost for good, see `stria cluster recover`",
        member.node
    ))
}

impl DriveServer {
    /// Returns the current membership, from the first node that has a quorum.
    async fn membership(&self) -> Result<Membership, DriveError> {
        let request = NodeRequest::get("/cluster/membership");
        for admin in
            self.nodes().iter().filter(|node| node.can_serve()).filter_map(|node| node.admin()).take(2)
        {
            if let Ok(Ok(response)) = timeout(MEMBERSHIP_TIMEOUT, request.send(admin)).await
                && let Ok(membership) = serde_json::from_slice(&response.body)
            {
                return Ok(membership);
            }
        }
        refused(
            "the cluster has no Raft quorum\nhint: bring back the drives that are down; if they are lost for good, see `stria cluster recover`",
        )
    }

    /// Executes the admin command `verb` for `node`, as root.
    async fn change_node(&self, node: u16, verb: &str) -> Result<(), DriveError> {
        let admin = self.nodes().iter().find(|node| node.can_serve()).and_then(|node| node.admin());
        let (Some(admin), Some((root, _))) = (admin, self.root.get().cloned()) else {
            return refused("no drive is serving\nhint: see `stria drive list`");
        };
        let path = format!("/cluster/nodes/{node}/{verb}");
        let response = spawn_blocking(move || client::request_signed(admin, "POST", &path, &root)).await;
        match response.map_err(std::io::Error::from)? {
            Ok((200..300, _)) => Ok(()),
            Ok((_, reason)) => refused(reason.trim_end()),
            Err(error) => refused(error.to_string()),
        }
    }

    /// Returns the drives as the supervisor alone knows them.
    pub(super) fn local_drives(&self) -> Vec<DriveStatus> {
        let status = |spec: &DriveSpec, node, (state, problem)| DriveStatus {
            path: Some(spec.directory.clone()),
            device: spec.device.clone(),
            node,
            state,
            problem,
            ..DriveStatus::default()
        };
        let mut drives = Vec::new();
        for node in self.nodes() {
            let pid = node.with_process(|process| process.pid());
            let of_node = |spec| DriveStatus { pid, ..status(spec, Some(node.id()), node.condition()) };
            drives.extend(node.drives.drives.iter().map(of_node));
        }
        let idle = self.idle.borrow();
        drives.extend(idle.iter().map(|it| status(&it.spec, it.node, (it.state, Some(it.problem.clone())))));
        drives
    }

    /// Returns the members that belong to this server and are on none of its drives.
    fn missing_members<'a>(&self, membership: &'a Membership) -> Vec<&'a Member> {
        let (drives, server_id) = (self.local_drives(), self.nodes()[0].drives.record.server_id());
        let is_missing = |member: &&Member| {
            member.node % NODE_ID_STRIDE == server_id
                && member.state != NodeRole::Removed
                && drives.iter().all(|drive| drive.node != Some(member.node))
        };
        membership.nodes.iter().filter(is_missing).collect()
    }

    /// Returns all drives, with their state in the cluster if it has a quorum.
    pub(super) async fn list(&self) -> Vec<DriveStatus> {
        let (membership, mut drives) = (self.membership().await.unwrap_or_default(), self.local_drives());
        let missing = |member: &Member| DriveStatus {
            node: Some(member.node),
            state: DriveState::Missing,
            problem: Some("none of the drives holds this node".to_owned()),
            ..DriveStatus::default()
        };
        if !membership.nodes.is_empty() {
            drives.extend(self.missing_members(&membership).into_iter().map(missing));
        }
        for drive in &mut drives {
            let Some(member) = drive.node.and_then(|node| membership.node(node)) else { continue };
            (drive.pgs, drive.used_bytes) = (Some(member.pgs), member.used_bytes);
            match member.state {
                NodeRole::Leaving => drive.state = DriveState::Leaving,
                NodeRole::Removed => (drive.state, drive.problem) = (DriveState::Removed, None),
                _ => {}
            }
        }
        drives
    }

    /// Returns the nodes that the given directories belong or belonged to.
    fn nodes_at(&self, specs: &[DriveSpec]) -> Vec<u16> {
        let is_given =
            |drive: &DriveStatus| specs.iter().any(|spec| Some(&spec.directory) == drive.path.as_ref());
        let mut nodes: Vec<u16> =
            self.local_drives().into_iter().filter(is_given).filter_map(|it| it.node).collect();
        nodes.dedup();
        nodes
    }

    /// Formats empty drives as a new node, and starts it.
    pub(super) async fn add(self: &Rc<Self>, specs: Vec<DriveSpec>) -> Result<String, DriveError> {
        let _changing = self.changing.lock().await;
        let membership = self.membership().await?;
        let is_member = |node: &u16| membership.node(*node).is_some_and(stays);
        if let Some(node) = self.nodes_at(&specs).into_iter().find(is_member) {
            return refused(format!(
                "this is the drive of node {node}\nhint: if it has failed and was swapped, use `stria drive replace`"
            ));
        }
        self.start_new_node(specs, &membership, None).await
    }

    /// Formats empty drives as a new node that takes the place of a failed one.
    pub(super) async fn replace(
        self: &Rc<Self>,
        specs: Vec<DriveSpec>,
        node: Option<u16>,
    ) -> Result<String, DriveError> {
        let _changing = self.changing.lock().await;
        let membership = self.membership().await?;
        let mut candidates = node.map_or_else(|| self.nodes_at(&specs), |node| vec![node]);
        let is_removed = |id: &u16| membership.node(*id).is_some_and(|old| old.state == NodeRole::Removed);
        if candidates.is_empty() {
            let is_replaced = |id| self.nodes().iter().any(|node| node.drives.record.replaces == Some(id));
            let missing = self.missing_members(&membership).into_iter().filter(|member| stays(member));
            candidates = missing.map(|member| member.node).filter(|id| !is_replaced(*id)).collect();
        }
        let is_known =
            |spec: &DriveSpec| self.local_drives().iter().any(|it| it.path.as_ref() == Some(&spec.directory));
        if candidates.iter().all(is_removed) && specs.iter().all(is_known) {
            // The failed node was removed or given up before its drive was swapped.
            return self.start_new_node(specs, &membership, None).await;
        }
        let old = match candidates[..] {
            [node] => membership.node(node).filter(|member| member.state != NodeRole::Removed),
            [] => None,
            _ => {
                return refused(format!("nodes {candidates:?} could be meant\nhint: choose one with --node"));
            }
        };
        let Some(old) = old else {
            return refused(
                "there is no such failed drive\nhint: use `stria drive add` for an additional drive",
            );
        };
        if old.is_up {
            return refused(format!(
                "node {} is up\nhint: if its drive has just failed, retry in a few seconds; to swap a working drive, use `stria drive add` and `stria drive remove`",
                old.node
            ));
        }
        check_not_needed(old)?;
        let added = self.start_new_node(specs, &membership, Some(old.node)).await?;
        Ok(format!("replacing node {}: {added}", old.node))
    }

    async fn start_new_node(
        self: &Rc<Self>,
        specs: Vec<DriveSpec>,
        membership: &Membership,
        replaces: Option<u16>,
    ) -> Result<String, DriveError> {
        if specs.len() != self.drives.per_node {
            return Err(
                InventoryError::Grouping { drives: specs.len(), per_node: self.drives.per_node }.into()
            );
        }
        let sibling = self.nodes()[0].drives.record.clone();
        let local = self.local_drives().into_iter().filter_map(|drive| drive.node);
        let ids = membership.nodes.iter().map(|member| member.node).chain(local);
        let highest = ids.filter(|id| id % NODE_ID_STRIDE == sibling.server_id()).max().unwrap_or_default();
        let id = highest.checked_add(NODE_ID_STRIDE).ok_or(InventoryError::NoSlotLeft)?;
        let members = membership.nodes.iter().filter(|member| member.state != NodeRole::Removed);
        let mut seeds: Vec<String> = members.map(|member| member.address.clone()).collect();
        seeds.push(seed_address(&self.drives, id / NODE_ID_STRIDE)?);
        let record = DriveRecord { node: id, drives: specs.len(), seeds, replaces, ..sibling };
        let new = NodeDrives { record, drives: specs };

        let running = self.nodes().into_iter().filter(|node| node.can_serve());
        let running: Vec<DriveSpec> = running.flat_map(|node| node.drives.drives.clone()).collect();
        let (config, to_format) = (self.drives.clone(), new.clone());
        let format = move || {
            drop(bind("node-listen", inventory::listen_address(&config, to_format.record.slot())?)?);
            inventory::add_node(&config, &to_format, &running).map_err(DriveError::from)
        };
        spawn_blocking(format).await.map_err(std::io::Error::from)??;

        let is_taken = |spec: &DriveSpec| new.drives.iter().any(|drive| drive.directory == spec.directory);
        self.idle.borrow_mut().retain(|drive| !is_taken(&drive.spec));
        let node = DriveNode::new(new.clone());
        let superseded = self.nodes.borrow().iter().position(|old| old.drives.drives.iter().any(is_taken));
        match superseded {
            // The new node takes the old one's position, and with it its CPUs.
            Some(nth) => std::mem::replace(&mut self.nodes.borrow_mut()[nth], node.clone()).retire(),
            None => self.nodes.borrow_mut().push(node.clone()),
        }
        spawn_local(node.run(self.clone()));
        tracing::info!(node = id, drive = %new.drives[0], replaces, "formatted a drive");
        let mut message =
            format!("{} is now node {id}; follow its progress with `stria drive list`", new.drives[0]);
        for spec in new.drives.iter().filter(|spec| !self.drives.drives.contains(spec)) {
            message += &format!(
                "\nadd `--drive {spec}` to the server's options, or it will be missing after a restart"
            );
        }
        Ok(message)
    }

    /// Starts moving the data of a node to the other drives.
    pub(super) async fn remove(&self, specs: &[DriveSpec], node: Option<u16>) -> Result<String, DriveError> {
        let _changing = self.changing.lock().await;
        let membership = self.membership().await?;
        let member = match node.map_or_else(|| self.nodes_at(specs), |node| vec![node])[..] {
            [node] => membership.node(node).filter(|member| member.state != NodeRole::Removed),
            _ => None,
        };
        let Some(member) = member else {
            return refused(
                "this is not the drive of one node\nhint: see `stria drive list`; use --node for a missing drive",
            );
        };
        check_not_needed(member)?;
        let remains = |other: &&Member| {
            other.node != member.node && other.is_up && stays(other) && other.state != NodeRole::Witness
        };
        let remaining = membership.nodes.iter().filter(remains).count();
        if remaining < membership.min_replicas {
            return refused(format!(
                "only {remaining} working nodes would remain for {} replicas\nhint: add a drive first, or use `stria drive replace`",
                membership.min_replicas
            ));
        }
        self.change_node(member.node, "decommission").await?;
        Ok(format!(
            "moving the data of node {} to the other drives; unplug it when `stria drive list` shows it as removed",
            member.node
        ))
    }

    /// Periodically applies the consequences of drive failures and replacements to the cluster map.
    /// A command that fails is repeated in the next round.
    pub(super) async fn reconcile(self: Rc<Self>) {
        while !self.is_stopping.get() {
            let membership = self.membership().await.unwrap_or_default();
            for node in self.nodes() {
                let Some(member) = membership.node(node.id()) else { continue };
                let replaced = node.drives.record.replaces.and_then(|old| membership.node(old));
                let failures = node.state.borrow().failures;
                let outcome = match replaced.filter(|old| member.is_up && !old.is_up && stays(old)) {
                    Some(old) => self.change_node(old.node, "decommission").await,
                    None if member.state == NodeRole::Active
                        && !member.is_up
                        && failures >= FAILURES_BEFORE_OUT =>
                    {
                        self.change_node(member.node, "out").await
                    }
                    None => Ok(()),
                };
                if let Err(error) = outcome {
                    tracing::warn!(node = node.id(), %error, "cannot update the cluster map; retrying");
                }
                if member.state == NodeRole::Removed {
                    node.retire();
                }
            }
            sleep(RECONCILE_INTERVAL).await;
        }
    }
}
