//! The masters of one cluster, as a client knows them: those that its user has named, and those that these have listed.
//! All connections of a client share them, and so learn from each other which masters are away.
//!
//! A job is at the master that accepted it, and perhaps as a copy at another one. A master that does not know a job
//! therefore proves nothing; [`Masters::awaited`] decides when a job is really gone.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use mutirao_wire::{
    Address, AddressError, Body, HelloAnswer, JobRef, NodeEntry, NodesAnswer, NodesQuery, Presence, Role, ServerId,
    Status,
};

use super::ask::AskError;
use super::connection::Connection;
use super::credentials::Credentials;
use super::question::{all_pages, question};

/// How long a master may be unreachable before a client stops hoping for it. A restarted one is back within seconds.
pub const AWAY: Duration = Duration::from_secs(60);

/// The longest patience for a question that only looks around.
const GLANCE: Duration = Duration::from_secs(3);

/// The most masters that are remembered. Each is asked on a thread of its own.
const MAX_MASTERS: usize = 64;

/// The most reasons for a wait that are remembered.
const MAX_TOLD: usize = 32;

/// Parses one or more addresses, separated by commas or spaces. A port alone means this machine. The result is never
/// empty.
pub fn parse_addresses(text: &str) -> Result<Vec<Address>, AddressError> {
    let words: Vec<&str> = text.split([',', ' ']).filter(|word| !word.is_empty()).collect();
    if words.is_empty() { Ok(vec![text.parse()?]) } else { words.into_iter().map(Address::typed).collect() }
}

/// See the documentation of the module. Clones share what they know.
#[derive(Clone, Debug)]
pub struct Masters(Arc<Mutex<Known>>);

#[derive(Debug, Default)]
struct Known {
    /// Never empty. The named masters come first.
    masters: Vec<Master>,
    /// How the master from which the others were learnt describes itself.
    cluster: Option<Presence>,
    /// Whether a master has said that it has a secret.
    is_protected: bool,
    /// When a master was last asked for the others.
    asked: Option<Instant>,
    /// The latest reasons for a wait that the user was told, without their numbers.
    told: Vec<String>,
}

#[derive(Debug)]
struct Master {
    address: Address,
    is_named: bool,
    id: Option<ServerId>,
    away_since: Option<Instant>,
}

impl Known {
    fn at(&mut self, address: &Address) -> Option<&mut Master> {
        self.masters.iter_mut().find(|master| master.address == *address)
    }

    fn is_member(&self, node: &Presence) -> bool {
        let group = self.cluster.as_ref().and_then(|cluster| cluster.group_presence.group_id.as_ref());
        let is_listed = self.masters.iter().any(|master| master.id.as_ref() == Some(&node.server_id));
        is_listed || (group.is_some() && group == node.group_presence.group_id.as_ref())
    }

    /// Adds or updates a master that the one at `from` has listed.
    fn add(&mut self, entry: NodeEntry, from: &Address) {
        let is_local = |address: &Address| address.socket().is_some_and(|socket| socket.ip().is_loopback());
        // A loopback address means the machine of the master that lists it.
        let is_beside = is_local(&entry.address) && !is_local(from);
        let address = if is_beside { Address { host: from.host.clone(), ..entry.address } } else { entry.address };
        let is_alive = entry.status == Status::Alive;
        if let Some(master) = self.at(&address) {
            if is_alive || master.id.is_none() {
                master.id = entry.server_id;
            }
        } else if let Some(master) = self.masters.iter_mut().find(|master| master.id == entry.server_id) {
            if is_alive && !master.is_named {
                master.address = address;
            }
        } else if self.masters.len() < MAX_MASTERS {
            let silence = entry.last_seen.filter(|_| !is_alive);
            let away_since = silence.and_then(|silence| Instant::now().checked_sub(silence));
            self.masters.push(Master { address, is_named: false, id: entry.server_id, away_since });
        }
    }
}

impl From<Address> for Masters {
    fn from(address: Address) -> Masters {
        Masters::new(address, [])
    }
}

impl Masters {
    /// The masters that the user has named, in the order in which they are tried.
    pub fn new(first: Address, others: impl IntoIterator<Item = Address>) -> Masters {
        let mut known = Known::default();
        for address in [first].into_iter().chain(others).take(MAX_MASTERS) {
            if known.at(&address).is_none() {
                known.masters.push(Master { address, is_named: true, id: None, away_since: None });
            }
        }
        Masters(Arc::new(Mutex::new(known)))
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The first master that the user has named.
    pub fn first(&self) -> Address {
        self.known().masters[0].address.clone()
    }

    /// All masters but this one, beginning with the one after it.
    pub fn others(&self, own: &Address) -> Vec<Address> {
        let mut all: Vec<Address> = self.known().masters.iter().map(|master| master.address.clone()).collect();
        if let Some(at) = all.iter().position(|address| address == own) {
            all.rotate_left(at);
            all.remove(0);
        }
        all
    }

    /// Whether more than one master is known.
    pub fn are_several(&self) -> bool {
        self.known().masters.len() > 1
    }

    /// Whether the user has named more than one master.
    pub fn are_several_named(&self) -> bool {
        self.known().masters.iter().filter(|master| master.is_named).count() > 1
    }

    /// Whether only another master has named this address.
    pub(crate) fn is_learnt(&self, address: &Address) -> bool {
        self.known().at(address).is_some_and(|master| !master.is_named)
    }

    /// Whether a master has described the cluster.
    pub(crate) fn have_answered(&self) -> bool {
        self.known().cluster.is_some()
    }

    pub(crate) fn is_protected(&self) -> bool {
        self.known().is_protected
    }

    /// Notes who answers at an address. Returns false if that is not a master that the client may use.
    pub(crate) fn greeted(&self, address: &Address, hello: &HelloAnswer) -> bool {
        let mut known = self.known();
        let is_member = hello.presence.role == Role::Master && known.is_member(&hello.presence);
        let was_member = known.cluster.is_some() && known.masters.len() > 1;
        if !is_member && known.at(address).is_some_and(|master| was_member && master.id.is_some()) {
            return false;
        }
        known.is_protected |= hello.secret;
        if (is_member || known.cluster.is_none())
            && let Some(master) = known.at(address)
        {
            master.id = Some(hello.presence.server_id.clone());
        }
        true
    }

    /// Notes whether a master could be reached.
    pub(crate) fn reached(&self, address: &Address, is_there: bool) {
        let mut known = self.known();
        // A master that is back may know of others that it could not be asked about.
        if is_there && known.at(address).is_some_and(|master| master.away_since.is_some()) {
            known.asked = None;
        }
        if let Some(master) = known.at(address) {
            master.away_since = (!is_there).then(|| master.away_since.unwrap_or_else(Instant::now));
        }
    }

    /// Whether the last connection to this master has failed.
    pub fn is_away(&self, address: &Address) -> bool {
        self.known().at(address).is_some_and(|master| master.away_since.is_some())
    }

    /// The masters that may still have a job which those in `denied` do not know. The master that gave out its id
    /// counts however long it is away, and any other one for [`AWAY`]. If there are none, the job is gone.
    pub fn awaited(&self, job: &JobRef, denied: &[Address]) -> Vec<Address> {
        let is_origin = |master: &Master| match (job, &master.id) {
            (JobRef::Id(job), Some(id)) => job.as_str().starts_with(id.short()),
            _ => false,
        };
        let may_have = |master: &&Master| is_origin(master) || master.away_since.is_none_or(|at| at.elapsed() < AWAY);
        let known = self.known();
        let addresses = known.masters.iter().filter(may_have).map(|master| &master.address);
        addresses.filter(|address| !denied.contains(address)).cloned().collect()
    }

    /// Notes that the user knows this reason for a wait. Returns whether it is new in more than its numbers.
    pub(crate) fn note_told(&self, reason: &str) -> bool {
        let words = reason.replace(|letter: char| letter.is_ascii_digit(), "");
        let told = &mut self.known().told;
        let is_new = !told.contains(&words);
        if is_new {
            told.insert(0, words);
            told.truncate(MAX_TOLD);
        }
        is_new
    }

    /// Whether no master was asked for the others within this time.
    pub(crate) fn are_older_than(&self, age: Duration) -> bool {
        self.known().asked.is_none_or(|at| at.elapsed() >= age)
    }

    /// A connection that begins with the first of these masters that can be reached. It does not connect yet.
    pub fn connection(&self, patience: Duration, credentials: Credentials) -> Connection {
        Connection::new(self.first(), patience).showing(credentials).among(self)
    }
}

impl Connection {
    /// Chooses the first master that is there and knows this option of a job, and asks it for the others.
    pub fn join(mut self, newer_option: Option<&'static str>) -> Result<Connection, AskError> {
        self.require(newer_option)?;
        self.connect()?;
        self.hang_up();
        self.look_around();
        Ok(self)
    }

    /// Asks this master for the others of its cluster, on another connection. Returns how long it has been running.
    pub fn learn(&self) -> Result<Duration, AskError> {
        let outcome = self.ask_for_others();
        self.masters().known().asked = Some(Instant::now());
        outcome
    }

    fn ask_for_others(&self) -> Result<Duration, AskError> {
        let mut talk = self.glance_at(self.address());
        let (_, hello) = question::<HelloAnswer>(&mut talk, Body::Hello, Duration::ZERO)?;
        self.masters().greeted(self.address(), &hello);
        let page = |after| Body::Nodes(Box::new(NodesQuery { after, ..NodesQuery::default() }));
        let (_, pages) = all_pages::<NodesAnswer>(&mut talk, Duration::ZERO, page)?;
        let own = hello.presence;
        let is_fellow = |entry: &NodeEntry| {
            let groups = entry.group_id.as_ref().zip(own.group_presence.group_id.as_ref());
            let is_master = entry.role == Some(Role::Master) && entry.server_id.is_some();
            is_master && entry.group.as_ref() == Some(&own.group) && groups.is_none_or(|(its, own)| its == own)
        };
        let mut known = self.masters().known();
        // A node of another cluster may have taken the address. Its masters are none of ours.
        if known.cluster.is_none() || known.is_member(&own) {
            for entry in pages.into_iter().flat_map(|page| page.nodes).filter(is_fellow) {
                known.add(entry, self.address());
            }
            known.cluster = Some(own);
        }
        Ok(hello.uptime)
    }

    /// Learns the other masters, unless that was done a moment ago. A master that does not tell is the only one.
    pub fn look_around(&self) {
        if self.masters().are_older_than(super::connection::WATCH_EVERY)
            && let Err(error) = self.learn()
        {
            log::debug!("cannot learn the other masters: {error}");
        }
    }

    /// Puts a question to all masters at once, each on a connection of its own. The outcome of this connection's master
    /// comes first.
    pub fn survey<T: Send>(
        &self,
        question: impl Fn(&mut Connection) -> Result<T, AskError> + Sync,
    ) -> Vec<(Address, Result<T, AskError>)> {
        let mut addresses = self.masters().others(self.address());
        addresses.insert(0, self.address().clone());
        thread::scope(|scope| {
            let start = |address| {
                let mut talk = self.glance_at(address);
                let question = &question;
                scope.spawn(move || question(&mut talk))
            };
            let threads: Vec<_> = addresses.iter().map(start).collect();
            let outcomes = threads.into_iter().map(|thread| thread.join().expect("a question does not panic"));
            addresses.iter().cloned().zip(outcomes).collect()
        })
    }

    pub(crate) fn glance_at(&self, address: &Address) -> Connection {
        let mut talk = self.at(address);
        talk.newer_option = None;
        talk.patience = self.patience.min(GLANCE);
        talk
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::JobId;

    use super::*;

    fn address(text: &str) -> Address {
        text.parse().unwrap()
    }

    #[test]
    fn addresses_are_separated_by_commas_or_spaces_and_tried_in_a_circle() {
        let all = parse_addresses("a:1,b:1, c:1 a:1").unwrap();
        let masters = Masters::new(address("a:1"), all);
        assert_eq!(masters.others(&address("b:1")), [address("c:1"), address("a:1")]);
        for wrong in ["", ",", "a:1,b"] {
            assert!(parse_addresses(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_master_that_has_been_away_for_long_is_awaited_only_for_its_own_jobs() {
        let masters = Masters::new(address("a:1"), [address("b:1")]);
        let job = |id| JobRef::Id(JobId::new(id).unwrap());
        let denied = [address("b:1")];
        masters.known().masters[0].id = ServerId::new("3fa9c1d2-0000");
        masters.reached(&address("a:1"), false);
        assert_eq!(masters.awaited(&job("77777777-1-1"), &denied), [address("a:1")]);
        masters.known().masters[0].away_since = Instant::now().checked_sub(AWAY);
        assert_eq!(masters.awaited(&job("77777777-1-1"), &denied), []);
        assert_eq!(masters.awaited(&job("3fa9c1d2-1-1"), &denied), [address("a:1")]);
    }
}
