//! What a master or worker does in addition when a [supervisor](crate::run) has started it.
//!
//! A thread follows the files of the lab. It stops the node when that is no longer wanted, and starts a new supervisor
//! if there is none. A master also answers `POST /lab`, and calls the labs that have invited its own.

mod attendance;
mod reload;
mod restart;
mod routes;

use std::cell::Cell;
use std::fs::File;
use std::time::{Duration, Instant};
use std::{env, io, thread};

use mutirao_lab::card::Card;
use mutirao_lab::contacts::About;
use mutirao_lab::home::{Home, POLL};
use mutirao_lab::roster::{Role, Roster};
use mutirao_lab::watch::{CALM_POLL, Watch};
use mutirao_lab::{Outcome, admission};
use mutirao_loans::slots::Grant;
use mutirao_runtime::NeighbourLogin;
use mutirao_runtime::inside::Controls;
use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_transport::{Certificates, TokenFile};
use mutirao_wire::Address;

use self::reload::{Progress, Reloader};
use self::routes::Routes;
use crate::log_file::ErrorFilter;
use crate::machine::Machine;
use crate::planner::Process;
use crate::readiness::startup_poll;
use crate::waiting::{self, HURRY, PATIENT};
use crate::watchdog::Watchdog;
use crate::{Cli, SUPERVISOR, launch};

/// Has the revision of the node, a space, and the directory of the lab. Jobs do not inherit it.
pub(crate) const VARIABLE: &str = "MUTIRAO_SUPERVISED";

/// How often the roster and the cards are read although they seem unchanged.
const REREAD_EVERY: Duration = Duration::from_secs(30);

pub struct Supervised {
    pub home: Home,
    cli: Cli,
    node: Role,
    revision: String,
    /// The id in the lab of the master that the worker was started for, if that is on another machine.
    owner: Option<String>,
    /// The names of all neighbours at the last look.
    neighbours: Vec<String>,
    /// The ids of the former members of circles whose tokens the master refuses.
    revoked: SortedSet<String>,
    /// The neighbours that the master calls, with the name of each and the fingerprint of its authority.
    called: SortedMap<Address, (Grant, String)>,
    routes: Routes,
    /// The route to each of them, and the addresses of this master, at the last look.
    ways: SortedMap<Address, (Address, Vec<String>)>,
    /// The tokens for the addresses in `called`.
    tokens: SortedMap<Address, TokenFile>,
    /// Whether it has been ready since its start.
    was_ready: bool,
    watchdog: Watchdog,
    directory: Watch,
    cards: Watch,
}

impl Supervised {
    /// `None` if no supervisor has started this process. Keep the files until the node has ended. Fails if such a node
    /// is running already.
    pub fn claim(is_worker: bool, cli: Cli) -> Outcome<Option<(Supervised, Vec<File>)>> {
        let variable = env::var(VARIABLE).unwrap_or_default();
        let Some((revision, dir)) = variable.split_once(' ') else { return Ok(None) };
        let home = Home(dir.into());
        let node = if is_worker { Role::Worker } else { Role::Master };
        let mut claim = Vec::from_iter(is_worker.then(|| home.claim(PATIENT)).transpose()?);
        claim.insert(0, home.claim(node.as_str())?);
        Ok(Some((
            Supervised {
                home,
                cli,
                node,
                revision: revision.to_owned(),
                owner: None,
                neighbours: Vec::new(),
                revoked: SortedSet::default(),
                called: SortedMap::new(),
                routes: Routes::default(),
                ways: SortedMap::new(),
                tokens: SortedMap::new(),
                was_ready: false,
                watchdog: Watchdog::new(Process::of(node)),
                directory: Watch::of_home(),
                cards: Watch::new(Duration::ZERO, REREAD_EVERY),
            },
            claim,
        )))
    }

    /// Starts the threads, which end with the process.
    pub fn start(self, controls: Controls) -> io::Result<()> {
        if self.node == Role::Master {
            let home = self.home.clone();
            let note_contact = attendance::serve(home.clone(), &controls)?;
            let node = controls.clone();
            controls.serve_lab(move |request| {
                let served = Cell::new(None);
                let note = |id: &str, about: &About| {
                    served.set(Some(id.to_owned()));
                    note_contact(id, about);
                };
                let mut answer = admission::answer(&home, &request.body, &request.revoked, &note)?;
                if let Some(id) = served.take()
                    && let Some(backlog) = crate::slurm::demand::answer(&home, &id, &request.body, &node)
                {
                    answer["slurm"] = backlog;
                }
                Ok(answer)
            })?;
        }
        thread::Builder::new().name("lab".into()).spawn(move || self.follow(&controls)).map(drop)
    }

    fn follow(mut self, controls: &Controls) {
        let began = mutirao_os::now();
        let mut errors = ErrorFilter::default();
        // If the options have changed since the start of this process, it does not know its own, and simply restarts.
        let is_own =
            |machine: &Machine| machine.revision(&self.home, Role::Worker).is_ok_and(|own| own == self.revision);
        let mut reloader = self.home.load().ok().filter(is_own).map(|machine| Reloader::new(machine, self.cli));
        loop {
            let is_waiting = self.watchdog.deadline().is_some() || reloader.as_ref().is_some_and(Reloader::is_waiting);
            if !self.directory.is_due([&self.home.0], Instant::now()) && !is_waiting {
                thread::sleep(CALM_POLL);
                continue;
            }
            if controls.is_stopping() {
                break;
            }
            let stays = self.follow_revision(reloader.as_mut(), controls);
            if matches!(stays, Ok(false)) {
                break;
            }
            errors.begin_round();
            if let Some(line) = stays.and(self.look(controls)).err().and_then(|error| errors.report(&error)) {
                log::warn!("lab: {line}");
            }
            if self.has_lost_its_way(controls).unwrap_or(false) {
                break;
            }
            if self.node == Role::Master && routes::has_moved_peer(&self.home) {
                log::info!("lab: another master has a new address, so this one restarts; its jobs go on");
                controls.hurry();
                break;
            }
            thread::sleep(if self.was_ready { POLL } else { startup_poll(mutirao_os::now().since(began)) });
        }
        controls.stop();
        while !self.home.path(HURRY).exists() {
            thread::sleep(POLL);
        }
        controls.hurry();
    }

    /// Returns whether the node goes on. Only a worker has a `reloader`.
    fn follow_revision(&mut self, reloader: Option<&mut Reloader>, controls: &Controls) -> Outcome<bool> {
        let wanted = self.home.read(&Process::of(self.node).wanted_file())?;
        if wanted == self.revision && !reloader.as_ref().is_some_and(|reloader| reloader.is_waiting()) {
            return Ok(true);
        }
        if wanted.is_empty() {
            return Ok(false);
        }
        let Some(reloader) = reloader else {
            // The jobs of a master go on while it restarts.
            controls.hurry();
            return Ok(false);
        };
        Ok(match reloader.follow(&self.home, &wanted, controls)? {
            Progress::Applied => {
                waiting::forget(&self.home, self.node);
                let ready = format!("{}.ready", self.node.as_str());
                // `up` must learn this also while the master is away.
                if self.home.path(&ready).exists() {
                    self.home.write(&ready, &wanted)?;
                }
                self.revision = wanted;
                true
            }
            Progress::Waits => !self.home.path(HURRY).exists(),
            Progress::MayRestart => false,
        })
    }

    /// Whether this is a worker that needs a restart: its master has left the lab, so that nobody would adopt it.
    /// It first finishes the jobs of another master.
    fn has_lost_its_way(&mut self, controls: &Controls) -> Outcome<bool> {
        if self.node != Role::Worker {
            return Ok(false);
        }
        let card: Card = self.home.load()?;
        if self.owner.is_none() {
            let first = env::args_os().find_map(|word| Some(word.to_str()?.strip_prefix("--master=")?.to_owned()));
            self.owner = card.routes.iter().find(|(_, route)| Some(*route) == first.as_ref()).map(|(id, _)| id.clone());
        }
        Ok(!self.routes.is_busy_for(&card, controls)
            && self.owner.as_ref().is_some_and(|id| !card.masters.contains_key(id)))
    }

    fn look(&mut self, controls: &Controls) -> Outcome<()> {
        if self.watchdog.handle(self.home.is_running(SUPERVISOR), mutirao_os::now()) {
            log::warn!("lab: the supervisor has ended, and is started again");
            launch::detach(&self.home, &self.home.load()?, self.cli)?;
        }
        let ready = format!("{}.ready", self.node.as_str());
        let is_starting = self.home.read(&ready)? != self.revision;
        if is_starting {
            self.directory.look_again();
        }
        if is_starting && controls.is_ready() {
            if self.node == Role::Worker {
                attendance::introduce_worker(&self.home, controls)?;
            }
            self.home.write(&ready, &self.revision)?;
            self.was_ready = true;
        }
        self.follow_cards(controls).inspect_err(|_| self.cards.look_again())
    }

    fn follow_cards(&mut self, controls: &Controls) -> Outcome<()> {
        let mut files = ["machine.json", "roster.json", "card.json"].map(|name| self.home.path(name)).to_vec();
        if self.node == Role::Master {
            let neighbours = self.home.path("neighbours").read_dir().into_iter().flatten().flatten();
            files.extend(neighbours.flat_map(|dir| ["card.json", "token"].map(|name| dir.path().join(name))));
        }
        if !self.cards.is_due(files, Instant::now()) {
            return Ok(());
        }
        self.routes.follow(&self.home, self.node, controls)?;
        if self.node == Role::Master { self.call_neighbours(controls) } else { Ok(()) }
    }

    fn call_neighbours(&mut self, controls: &Controls) -> Outcome<()> {
        let roster: Roster = self.home.load()?;
        // The pairs of a circle also end without a command on this machine.
        for (id, member) in &roster.members {
            if member.revoked && member.circle.is_some() && self.revoked.insert(id.clone()) {
                controls.revoke_token(id.clone());
            }
        }
        let neighbours = roster.names().filter(|(_, role)| *role == Role::Neighbour).map(|(name, _)| name.to_owned());
        for name in std::mem::replace(&mut self.neighbours, neighbours.collect()) {
            if !self.neighbours.contains(&name) {
                controls.revoke_neighbour(name);
            }
        }
        // Both labs may use the same private addresses. Those of the own masters must keep their meaning.
        let own = roster.masters();
        let mut wanted = SortedMap::new();
        for (fingerprint, inviter) in roster.inviters.iter().filter(|(_, inviter)| inviter.card.is_some()) {
            let theirs = self.home.of_neighbour(fingerprint);
            let card = self.routes.aliases.as_first_reached(theirs.load()?);
            for address in card.addresses("").iter().filter(|_| theirs.path("token").exists()) {
                let is_reached = card.routes.values().any(|route| route == address);
                let is_taken = own.values().flatten().any(|it| it == address) || wanted.contains_key(&address.parse()?);
                if is_reached || !is_taken {
                    wanted.insert(address.parse::<Address>()?, (grant_of(inviter), fingerprint.clone()));
                }
            }
        }
        let here = own.get(&self.home.load::<Card>()?.id()).cloned().unwrap_or_default();
        let ways = wanted.keys().map(|it| (it.clone(), (mutirao_transport::routes::to(it), here.clone()))).collect();
        let before = std::mem::replace(&mut self.ways, ways);
        self.called.retain(|address, lab| {
            // An idle link in a circle has no heartbeats, so it would outlast the address of either end by minutes.
            let has_moved = before.get(address).is_some_and(|(route, addresses)| {
                *route != mutirao_transport::routes::to(address) || addresses.iter().any(|it| !here.contains(it))
            });
            let stays = wanted.get(address) == Some(lab) && !(has_moved && lab.0.circle.is_some());
            if !stays {
                controls.set_neighbour(address.clone(), None);
                self.tokens.remove(address);
            }
            stays
        });
        let mut outcome = Ok(());
        for (address, token) in self.tokens.iter() {
            outcome = outcome.and(token.reload().map_err(|error| format!("the token for {address}: {error}").into()));
        }
        for (address, lab) in wanted {
            if !self.called.contains_key(&address) {
                outcome = outcome.and(self.call(controls, address, lab));
            }
        }
        outcome
    }

    fn call(&mut self, controls: &Controls, address: Address, (grant, fingerprint): (Grant, String)) -> Outcome<()> {
        let theirs = self.home.of_neighbour(&fingerprint);
        let (token, _) = TokenFile::read(&theirs.path("token"))?;
        let token = TokenFile::without_thread(token, Some(theirs.path("token")));
        let login = NeighbourLogin {
            address: address.clone(),
            token: token.clone(),
            certificates: Some(Certificates::files().authority(theirs.path("ca.pem")).load_once()?),
        };
        self.tokens.insert(address.clone(), token);
        controls.set_neighbour(address.clone(), Some((grant.clone(), login)));
        self.called.insert(address, (grant, fingerprint));
        Ok(())
    }
}

/// What a lab that this one calls may do here.
fn grant_of(lab: &mutirao_lab::roster::Inviter) -> Grant {
    Grant { name: lab.name.clone(), slots: None, methods: Vec::new(), confined: true, circle: lab.circle.clone() }
}
