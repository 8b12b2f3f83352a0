//! The extra duties of a master or worker that was started by a [supervisor](crate::run).
//!
//! A thread watches the lab directory. It stops the node when the node is no longer wanted, and starts a new supervisor
//! if none is running. A master also answers `POST /lab`, and connects to the labs that have invited its lab.
//!
//! A node's *revision* is a hash of its configuration. A *profile* has the key and addresses for contacting one lab.

mod presence;
mod reload;
mod restart;
mod routes;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::time::{Duration, Instant};
use std::{env, io, thread};

use mutirao_lab::contacts::MachineInfo;
use mutirao_lab::home::{LabHome, POLL_INTERVAL};
use mutirao_lab::profile::MemberProfile;
use mutirao_lab::roster::{LabRoster, MemberRole};
use mutirao_lab::watch::{FileWatch, IDLE_POLL_INTERVAL};
use mutirao_lab::{LabResult, admission};
use mutirao_loans::slots::NeighbourGrant;
use mutirao_runtime::NeighbourLogin;
use mutirao_runtime::in_process::NodeControls;
use mutirao_transport::{Certificates, TokenFile};
use mutirao_wire::Address;

use self::reload::{ReloadProgress, Reloader};
use self::routes::NodeRoutes;
use crate::log_file::ErrorFilter;
use crate::machine::MachineConfig;
use crate::planner::ManagedProcess;
use crate::readiness::startup_poll_interval;
use crate::waiting::{self, SKIP_DRAIN_FILE};
use crate::watchdog::SupervisorWatchdog;
use crate::{CliHooks, SUPERVISOR, launch};

/// The environment variable that holds the node's revision, a space, and the lab directory. Jobs do not inherit it.
pub(crate) const SUPERVISED_VARIABLE: &str = "MUTIRAO_SUPERVISED";

/// How often the lab's roster and the stored keys and addresses of labs are reread, even if their files seem unchanged.
const REREAD_INTERVAL: Duration = Duration::from_secs(30);

pub struct SupervisedNode {
    pub home: LabHome,
    cli: CliHooks,
    node: MemberRole,
    revision: String,
    /// The member id of the master that this worker was started for, if that master is on another machine.
    home_master: Option<String>,
    /// The names of all neighbours at the last poll.
    neighbours: Vec<String>,
    /// The ids of former circle members whose tokens this master has revoked.
    revoked: BTreeSet<String>,
    /// The neighbours that the master connects to, each with the rights granted to it and its CA fingerprint.
    outbound: BTreeMap<Address, (NeighbourGrant, String)>,
    routes: NodeRoutes,
    /// The route to each outbound neighbour, and this master's own addresses, at the last poll.
    last_routes: BTreeMap<Address, (Address, Vec<String>)>,
    /// The tokens for the addresses in `outbound`.
    tokens: BTreeMap<Address, TokenFile>,
    /// Whether the node has become ready since it started.
    was_ready: bool,
    watchdog: SupervisorWatchdog,
    directory_watch: FileWatch,
    profile_watch: FileWatch,
}

impl SupervisedNode {
    /// Takes the node's lock, which the caller must keep until the node exits. Returns `None` if this process was not
    /// started by a supervisor. Fails if a node with the same role is already running in this lab directory.
    pub fn claim(is_worker: bool, cli: CliHooks) -> LabResult<Option<(SupervisedNode, File)>> {
        let variable = env::var(SUPERVISED_VARIABLE).unwrap_or_default();
        let Some((revision, dir)) = variable.split_once(' ') else { return Ok(None) };
        let home = LabHome(dir.into());
        let node = if is_worker { MemberRole::Worker } else { MemberRole::Master };
        let lock = home.lock_instance(node.as_str())?;
        Ok(Some((
            SupervisedNode {
                home,
                cli,
                node,
                revision: revision.to_owned(),
                home_master: None,
                neighbours: Vec::new(),
                revoked: BTreeSet::default(),
                outbound: BTreeMap::new(),
                routes: NodeRoutes::default(),
                last_routes: BTreeMap::new(),
                tokens: BTreeMap::new(),
                was_ready: false,
                watchdog: SupervisorWatchdog::new(ManagedProcess::from_role(node)),
                directory_watch: FileWatch::for_lab_home(),
                profile_watch: FileWatch::new(Duration::ZERO, REREAD_INTERVAL),
            },
            lock,
        )))
    }

    /// Spawns the node's background threads for the lab.
    pub fn start(self, controls: NodeControls) -> io::Result<()> {
        if self.node == MemberRole::Master {
            let home = self.home.clone();
            let record_contact = presence::serve(home.clone(), &controls)?;
            let node = controls.clone();
            controls.serve_lab(move |request| {
                let served = Cell::new(None);
                let on_contact = |id: &str, info: &MachineInfo| {
                    served.set(Some(id.to_owned()));
                    record_contact(id, info);
                };
                let mut answer = admission::handle_request(&home, &request.body, &request.revoked, &on_contact)?;
                if let Some(id) = served.take()
                    && let Some(backlog) = crate::slurm::demand::handle_query(&home, &id, &request.body, &node)
                {
                    answer["slurm"] = backlog;
                }
                Ok(answer)
            })?;
        }
        thread::Builder::new().name("lab".into()).spawn(move || self.run(&controls)).map(drop)
    }

    fn run(mut self, controls: &NodeControls) {
        let started_at = mutirao_os::now();
        let mut errors = ErrorFilter::default();
        // A `Reloader` needs the options that this process was started with. If the stored options have changed since
        // then, the original ones are unknown, so the process gets no reloader and restarts to apply the change.
        let is_own = |machine: &MachineConfig| {
            machine.revision(&self.home, MemberRole::Worker).is_ok_and(|own| own == self.revision)
        };
        let mut reloader = self.home.load().ok().filter(is_own).map(|machine| Reloader::new(machine, self.cli));
        loop {
            let is_waiting = self.watchdog.deadline().is_some() || reloader.as_ref().is_some_and(Reloader::is_waiting);
            if !self.directory_watch.is_due([&self.home.0], Instant::now()) && !is_waiting {
                thread::sleep(IDLE_POLL_INTERVAL);
                continue;
            }
            if controls.is_stopping() {
                break;
            }
            let keep = self.check_revision(reloader.as_mut(), controls);
            if matches!(keep, Ok(false)) {
                break;
            }
            errors.begin_round();
            if let Some(line) = keep.and(self.poll(controls)).err().and_then(|error| errors.report(&error)) {
                log::warn!("lab: {line}");
            }
            if self.is_orphaned(controls).unwrap_or(false) {
                break;
            }
            if self.node == MemberRole::Master && routes::has_moved_peer(&self.home) {
                log::info!("lab: another master has a new address, so this master restarts; its jobs continue");
                controls.skip_grace_period();
                break;
            }
            thread::sleep(if self.was_ready {
                POLL_INTERVAL
            } else {
                startup_poll_interval(mutirao_os::now().since(started_at))
            });
        }
        controls.stop();
        while !self.home.path(SKIP_DRAIN_FILE).exists() {
            thread::sleep(POLL_INTERVAL);
        }
        controls.skip_grace_period();
    }

    /// Applies the wanted revision if possible, and returns whether the node keeps running. Only a worker has a
    /// `reloader`.
    fn check_revision(&mut self, reloader: Option<&mut Reloader>, controls: &NodeControls) -> LabResult<bool> {
        let wanted = self.home.read(&ManagedProcess::from_role(self.node).wanted_file())?;
        if wanted == self.revision && !reloader.as_ref().is_some_and(|reloader| reloader.is_waiting()) {
            return Ok(true);
        }
        if wanted.is_empty() {
            return Ok(false);
        }
        let Some(reloader) = reloader else {
            // A master need not wait for its jobs, because they keep running while it restarts.
            controls.skip_grace_period();
            return Ok(false);
        };
        Ok(match reloader.advance(&self.home, &wanted, controls)? {
            ReloadProgress::Applied => {
                waiting::clear_reason(&self.home, self.node);
                let ready = format!("{}.ready", self.node.as_str());
                // Update the `.ready` file here, so that `up` sees that the new configuration was applied even while
                // the master is offline.
                if self.home.path(&ready).exists() {
                    self.home.write(&ready, &wanted)?;
                }
                self.revision = wanted;
                true
            }
            ReloadProgress::Waiting => !self.home.path(SKIP_DRAIN_FILE).exists(),
            ReloadProgress::MayRestart => false,
        })
    }

    /// Whether this is a worker that needs a restart, because its home master has left the lab and no other master
    /// would adopt it. Returns false while the worker is still running jobs for another master of the lab.
    fn is_orphaned(&mut self, controls: &NodeControls) -> LabResult<bool> {
        if self.node != MemberRole::Worker {
            return Ok(false);
        }
        let profile: MemberProfile = self.home.load()?;
        if self.home_master.is_none() {
            let first = env::args_os().find_map(|word| Some(word.to_str()?.strip_prefix("--master=")?.to_owned()));
            self.home_master =
                profile.routes.iter().find(|(_, route)| Some(*route) == first.as_ref()).map(|(id, _)| id.clone());
        }
        Ok(!self.routes.is_busy_for(&profile, controls)
            && self.home_master.as_ref().is_some_and(|id| !profile.masters.contains_key(id)))
    }

    fn poll(&mut self, controls: &NodeControls) -> LabResult<()> {
        if self.watchdog.handle(self.home.is_running(SUPERVISOR), mutirao_os::now()) {
            log::warn!("lab: the background process that keeps the nodes running exited; restarting it");
            launch::detach(&self.home, &self.home.load()?, self.cli)?;
        }
        let ready = format!("{}.ready", self.node.as_str());
        let is_starting = self.home.read(&ready)? != self.revision;
        if is_starting {
            self.directory_watch.force_read();
        }
        if is_starting && controls.is_ready() {
            if self.node == MemberRole::Worker {
                presence::store_worker_info(&self.home, controls)?;
            }
            self.home.write(&ready, &self.revision)?;
            self.was_ready = true;
        }
        self.reload_profiles(controls).inspect_err(|_| self.profile_watch.force_read())
    }

    fn reload_profiles(&mut self, controls: &NodeControls) -> LabResult<()> {
        let mut files = ["machine.json", "roster.json", "card.json"].map(|name| self.home.path(name)).to_vec();
        if self.node == MemberRole::Master {
            let neighbours = self.home.path("neighbours").read_dir().into_iter().flatten().flatten();
            files.extend(neighbours.flat_map(|dir| ["card.json", "token"].map(|name| dir.path().join(name))));
        }
        if !self.profile_watch.is_due(files, Instant::now()) {
            return Ok(());
        }
        self.routes.update(&self.home, self.node, controls)?;
        if self.node == MemberRole::Master { self.sync_neighbours(controls) } else { Ok(()) }
    }

    fn sync_neighbours(&mut self, controls: &NodeControls) -> LabResult<()> {
        let roster: LabRoster = self.home.load()?;
        // Revoke the tokens here, because circle pairings can end without any command being run on this machine.
        for (id, member) in &roster.members {
            if member.revoked && member.circle.is_some() && self.revoked.insert(id.clone()) {
                controls.revoke_token(id.clone());
            }
        }
        let neighbours =
            roster.names().filter(|(_, role)| *role == MemberRole::Neighbour).map(|(name, _)| name.to_owned());
        for name in std::mem::replace(&mut self.neighbours, neighbours.collect()) {
            if !self.neighbours.contains(&name) {
                controls.revoke_neighbour(name);
            }
        }
        // A neighbouring lab may use the same private addresses as this one. The addresses of this lab's own masters
        // take precedence.
        let own = roster.masters();
        let mut wanted = BTreeMap::new();
        for (fingerprint, inviter) in roster.inviters.iter().filter(|(_, inviter)| inviter.profile.is_some()) {
            let theirs = self.home.neighbour_dir(fingerprint);
            let profile = self.routes.aliases.with_original_routes(theirs.load()?);
            for address in profile.addresses("").iter().filter(|_| theirs.path("token").exists()) {
                let is_reached = profile.routes.values().any(|route| route == address);
                let is_taken = own.values().flatten().any(|it| it == address) || wanted.contains_key(&address.parse()?);
                if is_reached || !is_taken {
                    wanted.insert(address.parse::<Address>()?, (grant_for(inviter), fingerprint.clone()));
                }
            }
        }
        let own_addresses = own.get(&self.home.load::<MemberProfile>()?.id()).cloned().unwrap_or_default();
        let last_routes = wanted
            .keys()
            .map(|it| (it.clone(), (mutirao_transport::routes::resolve(it), own_addresses.clone())))
            .collect();
        let before = std::mem::replace(&mut self.last_routes, last_routes);
        self.outbound.retain(|address, lab| {
            // An idle link in a circle has no heartbeats, so it would take minutes to notice that either end has
            // changed address.
            let has_moved = before.get(address).is_some_and(|(route, addresses)| {
                *route != mutirao_transport::routes::resolve(address)
                    || addresses.iter().any(|it| !own_addresses.contains(it))
            });
            let keep = wanted.get(address) == Some(lab) && !(has_moved && lab.0.circle.is_some());
            if !keep {
                controls.set_neighbour(address.clone(), None);
                self.tokens.remove(address);
            }
            keep
        });
        let mut outcome = Ok(());
        for (address, token) in self.tokens.iter() {
            outcome = outcome.and(token.reload().map_err(|error| format!("the token for {address}: {error}").into()));
        }
        for (address, lab) in wanted {
            if !self.outbound.contains_key(&address) {
                outcome = outcome.and(self.add_neighbour(controls, address, lab));
            }
        }
        outcome
    }

    fn add_neighbour(
        &mut self,
        controls: &NodeControls,
        address: Address,
        (grant, fingerprint): (NeighbourGrant, String),
    ) -> LabResult<()> {
        let theirs = self.home.neighbour_dir(&fingerprint);
        let (token, _) = TokenFile::read(&theirs.path("token"))?;
        let token = TokenFile::without_thread(token, Some(theirs.path("token")));
        let login = NeighbourLogin {
            address: address.clone(),
            token: token.clone(),
            certificates: Some(Certificates::files().authority(theirs.path("ca.pem")).load_once()?),
        };
        self.tokens.insert(address.clone(), token);
        controls.set_neighbour(address.clone(), Some((grant.clone(), login)));
        self.outbound.insert(address, (grant, fingerprint));
        Ok(())
    }
}

/// The rights granted to a lab that this lab connects to.
fn grant_for(lab: &mutirao_lab::roster::Inviter) -> NeighbourGrant {
    NeighbourGrant {
        name: lab.name.clone(),
        slots: None,
        methods: Vec::new(),
        sandboxed: true,
        circle: lab.circle.clone(),
    }
}
