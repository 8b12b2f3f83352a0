//! The masters of one cluster that a client knows: those that the user named, and those discovered through them. All of
//! a client's connections share this list, including which masters are unavailable.
//!
//! A job is on the master that accepted it, and may have a replica on another. So one master not knowing a job proves
//! nothing; [`KnownMasters::possible_holders`] decides when a job is really gone.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use mutirao_transport::account;
use mutirao_transport::blocking::BlockingStream;
use mutirao_wire::{
    Address, AddressError, Body, HelloAnswer, JobRef, NodeEntry, NodesAnswer, NodesQuery, Presence, Role, ServerId,
    Status,
};

use super::ask::AskError;
use super::connection::{Connection, ConnectionError};
use super::credentials::Credentials;
use super::question::{all_pages, question};

/// How long a master may be unreachable before a client gives up on it. A restart takes only seconds.
pub const OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Repeats a query for up to [`OUTAGE_TIMEOUT`] while its master is unavailable, because that may just be restarting.
pub(crate) fn through_outage<T>(mut query: impl FnMut() -> Result<T, crate::Error>) -> Result<T, crate::Error> {
    let until = Instant::now() + OUTAGE_TIMEOUT;
    loop {
        match query() {
            Err(error) if error.is_unavailable() && Instant::now() < until => {
                std::thread::sleep(Duration::from_millis(100))
            }
            answer => return answer,
        }
    }
}

/// The maximum timeout for discovery, and for queries that go to all masters.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum number of masters to remember. Each is queried on its own thread.
const MAX_MASTERS: usize = 64;

/// How many messages about why a job is waiting are remembered, to avoid showing them again.
const MAX_REPORTED: usize = 32;

/// Parses one or more addresses, separated by commas or spaces. A port alone means this machine. The result is never
/// empty.
pub fn parse_addresses(text: &str) -> Result<Vec<Address>, AddressError> {
    let words: Vec<&str> = text.split([',', ' ']).filter(|word| !word.is_empty()).collect();
    if words.is_empty() { Ok(vec![text.parse()?]) } else { words.into_iter().map(Address::parse_user_input).collect() }
}

/// The masters of a cluster and their reachability. Clones share this state.
#[derive(Clone, Debug)]
pub struct KnownMasters(Arc<Mutex<KnownMastersState>>);

#[derive(Debug, Default)]
struct KnownMastersState {
    /// The known masters, those named by the user first. Never empty.
    masters: Vec<MasterEndpoint>,
    /// The identity of the master from which the others were discovered.
    cluster: Option<Presence>,
    /// Whether any master has reported that the cluster has a secret.
    is_protected: bool,
    /// Whether a named master was reached without a token and belongs to this account. Its peers of other accounts are
    /// then not masters of the user's cluster.
    is_own_account: bool,
    /// When discovery last ran.
    discovered_at: Option<Instant>,
    /// The latest reasons for waiting that were shown to the user, with their digits removed.
    reported: Vec<String>,
}

#[derive(Debug)]
struct MasterEndpoint {
    address: Address,
    is_named: bool,
    id: Option<ServerId>,
    down_since: Option<Instant>,
    /// Whether the last connection was given up because it would have exposed the token.
    is_exposed: bool,
    /// Whether the master's last answer to HELLO had another protocol number.
    has_other_protocol: bool,
}

impl KnownMastersState {
    fn find_mut(&mut self, address: &Address) -> Option<&mut MasterEndpoint> {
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
        let is_on_same_host = is_local(&entry.address) && !is_local(from);
        let address =
            if is_on_same_host { Address { host: from.host.clone(), ..entry.address } } else { entry.address };
        let is_alive = entry.status == Status::Alive;
        let is_other_account = |socket: SocketAddr| socket.ip().is_loopback() && account::is_other_listener(socket);
        if self.is_own_account && is_alive && address.socket().is_some_and(is_other_account) {
            self.masters.retain(|master| master.is_named || master.address != address);
        } else if let Some(master) = self.find_mut(&address) {
            if is_alive || master.id.is_none() {
                master.id = entry.server_id;
            }
        } else if let Some(master) = self.masters.iter_mut().find(|master| master.id == entry.server_id) {
            if is_alive && !master.is_named {
                master.address = address;
            }
        } else if self.masters.len() < MAX_MASTERS {
            let silence = entry.last_seen.filter(|_| !is_alive);
            let down_since = silence.and_then(|silence| Instant::now().checked_sub(silence));
            self.masters.push(MasterEndpoint {
                address,
                is_named: false,
                id: entry.server_id,
                down_since,
                is_exposed: false,
                has_other_protocol: false,
            });
        }
    }
}

impl From<Address> for KnownMasters {
    fn from(address: Address) -> KnownMasters {
        KnownMasters::new(address, [])
    }
}

impl KnownMasters {
    /// The masters that the user has named, in the order in which they are tried.
    pub fn new(first: Address, others: impl IntoIterator<Item = Address>) -> KnownMasters {
        let mut known = KnownMastersState::default();
        for address in [first].into_iter().chain(others).take(MAX_MASTERS) {
            if known.find_mut(&address).is_none() {
                known.masters.push(MasterEndpoint {
                    address,
                    is_named: true,
                    id: None,
                    down_since: None,
                    is_exposed: false,
                    has_other_protocol: false,
                });
            }
        }
        KnownMasters(Arc::new(Mutex::new(known)))
    }

    fn state(&self) -> MutexGuard<'_, KnownMastersState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The first master that the user has named.
    pub fn first(&self) -> Address {
        self.state().masters[0].address.clone()
    }

    /// All masters except `own`, in round-robin order starting after it.
    pub fn others(&self, own: &Address) -> Vec<Address> {
        let mut all: Vec<Address> = self.state().masters.iter().map(|master| master.address.clone()).collect();
        if let Some(at) = all.iter().position(|address| address == own) {
            all.rotate_left(at);
            all.remove(0);
        }
        all
    }

    /// Whether more than one master is known.
    pub fn has_multiple(&self) -> bool {
        self.state().masters.len() > 1
    }

    /// Whether the user has named more than one master.
    pub fn has_multiple_named(&self) -> bool {
        self.state().masters.iter().filter(|master| master.is_named).count() > 1
    }

    /// The addresses that a challenge on this connection names, which stop an impostor from relaying it to a real
    /// master. An address that the user chose is left out, because it may be a forwarded port, which the master would
    /// not recognise as its own.
    pub(crate) fn challenge_addresses(&self, address: &Address, stream: &BlockingStream) -> Vec<Address> {
        if self.state().find_mut(address).is_none_or(|master| master.is_named) {
            return Vec::new();
        }
        [address.clone()].into_iter().chain(stream.socket.peer_addr().map(Address::of)).collect()
    }

    /// Records that the master at this address, which needs no token, belongs to this account.
    pub(crate) fn on_own_account(&self, address: &Address) {
        let mut known = self.state();
        known.is_own_account |= known.find_mut(address).is_some_and(|master| master.is_named);
    }

    /// Whether this address was discovered through a master of this account.
    pub(crate) fn is_discovered_by_own_account(&self, address: &Address) -> bool {
        let mut known = self.state();
        known.is_own_account && known.find_mut(address).is_some_and(|master| !master.is_named)
    }

    /// Whether discovery has succeeded at least once.
    pub(crate) fn has_discovered(&self) -> bool {
        self.state().cluster.is_some()
    }

    /// Whether the node at this address has answered a greeting, or belongs to a cluster that has.
    pub(crate) fn has_identified(&self, address: &Address) -> bool {
        self.has_discovered() || self.state().find_mut(address).is_some_and(|master| master.id.is_some())
    }

    pub(crate) fn is_protected(&self) -> bool {
        self.state().is_protected
    }

    /// Records the identity of the node at an address. Returns false if the address belonged to one of the cluster's
    /// masters, but the node that answers there now is not one.
    pub(crate) fn on_hello(&self, address: &Address, hello: &HelloAnswer) -> bool {
        let mut known = self.state();
        let is_member = hello.presence.role == Role::Master && known.is_member(&hello.presence);
        let was_member = known.cluster.is_some() && known.masters.len() > 1;
        if !is_member && known.find_mut(address).is_some_and(|master| was_member && master.id.is_some()) {
            return false;
        }
        known.is_protected |= hello.secret;
        if let Some(master) = known.find_mut(address) {
            master.has_other_protocol = hello.protocol.is_other();
        }
        if (is_member || known.cluster.is_none())
            && let Some(master) = known.find_mut(address)
        {
            master.id = Some(hello.presence.server_id.clone());
        }
        true
    }

    /// Records the outcome of connecting to a master.
    pub(crate) fn on_opened(&self, address: &Address, outcome: &Result<(), ConnectionError>) {
        let is_reachable = outcome.is_ok();
        let mut known = self.state();
        // Repeat the discovery, because a master that has returned may know of further masters.
        if is_reachable && known.find_mut(address).is_some_and(|master| master.down_since.is_some()) {
            known.discovered_at = None;
        }
        if let Some(master) = known.find_mut(address) {
            master.down_since = (!is_reachable).then(|| master.down_since.unwrap_or_else(Instant::now));
            master.is_exposed = matches!(outcome, Err(ConnectionError::Unencrypted(_)));
        }
    }

    /// The first of these masters, if none of them may be sent the token. Waiting for them is then pointless.
    pub(crate) fn first_if_all_exposed(&self, addresses: &[Address]) -> Option<Address> {
        let is_exposed = |address| self.state().find_mut(address).is_some_and(|master| master.is_exposed);
        if addresses.iter().all(is_exposed) { addresses.first().cloned() } else { None }
    }

    /// Whether this master had another protocol number when it was last asked.
    pub(crate) fn has_other_protocol(&self, address: &Address) -> bool {
        self.state().find_mut(address).is_some_and(|master| master.has_other_protocol)
    }

    /// Whether the last connection to this master has failed.
    pub fn is_unavailable(&self, address: &Address) -> bool {
        self.state().find_mut(address).is_some_and(|master| master.down_since.is_some())
    }

    /// The masters that may still have a job, excluding those in `not_found_at`. The master that issued the job's id is
    /// included however long it has been unavailable; any other unavailable master is included only for
    /// [`OUTAGE_TIMEOUT`]. If there are none, the job is gone.
    pub fn possible_holders(&self, job: &JobRef, not_found_at: &[Address]) -> Vec<Address> {
        let is_origin = |master: &MasterEndpoint| match (job, &master.id) {
            (JobRef::Id(job), Some(id)) => job.as_str().starts_with(id.short()),
            _ => false,
        };
        let may_have = |master: &&MasterEndpoint| {
            is_origin(master) || master.down_since.is_none_or(|at| at.elapsed() < OUTAGE_TIMEOUT)
        };
        let known = self.state();
        let addresses = known.masters.iter().filter(may_have).map(|master| &master.address);
        addresses.filter(|address| !not_found_at.contains(address)).cloned().collect()
    }

    /// Records that this reason for waiting was shown. Returns whether it is new, ignoring any numbers in it.
    pub(crate) fn mark_reported(&self, reason: &str) -> bool {
        let words = reason.replace(|letter: char| letter.is_ascii_digit(), "");
        let reported = &mut self.state().reported;
        let is_new = !reported.contains(&words);
        if is_new {
            reported.insert(0, words);
            reported.truncate(MAX_REPORTED);
        }
        is_new
    }

    /// Whether discovery has not run within `age`.
    pub(crate) fn is_older_than(&self, age: Duration) -> bool {
        self.state().discovered_at.is_none_or(|at| at.elapsed() >= age)
    }

    /// Creates a connection that will use the first reachable master. It does not connect yet.
    pub fn connection(&self, timeout: Duration, credentials: Credentials) -> Connection {
        Connection::new(self.first(), timeout).with_credentials(credentials).with_masters(self)
    }
}

impl Connection {
    /// Connects to the first reachable master, and discovers the others through it.
    pub fn join(mut self) -> Result<Connection, AskError> {
        self.connect()?;
        self.disconnect();
        self.refresh_masters();
        if self.masters().has_other_protocol(self.address()) {
            // The handshake reports the numbers.
            self.connect()?;
        }
        Ok(self)
    }

    /// Discovers the cluster's other masters through this one, on a separate connection. Returns this master's uptime.
    pub fn discover(&self) -> Result<Duration, AskError> {
        let outcome = self.fetch_masters();
        self.masters().state().discovered_at = Some(Instant::now());
        outcome
    }

    fn fetch_masters(&self) -> Result<Duration, AskError> {
        let mut connection = self.short_timeout_to(self.address());
        let (_, hello) = question::<HelloAnswer>(&mut connection, Body::Hello, Duration::ZERO)?;
        self.masters().on_hello(self.address(), &hello);
        let page = |after| Body::Nodes(Box::new(NodesQuery { after, ..NodesQuery::default() }));
        let (_, pages) = all_pages::<NodesAnswer>(&mut connection, Duration::ZERO, page)?;
        let own = hello.presence;
        let is_same_cluster = |entry: &NodeEntry| {
            let groups = entry.group_id.as_ref().zip(own.group_presence.group_id.as_ref());
            let is_master = entry.role == Some(Role::Master) && entry.server_id.is_some();
            is_master && entry.group.as_ref() == Some(&own.group) && groups.is_none_or(|(its, own)| its == own)
        };
        let mut known = self.masters().state();
        // A node of another cluster may have taken over the address. Ignore the masters that it lists.
        if known.cluster.is_none() || known.is_member(&own) {
            for entry in pages.into_iter().flat_map(|page| page.nodes).filter(is_same_cluster) {
                known.add(entry, self.address());
            }
            known.cluster = Some(own);
        }
        Ok(hello.uptime)
    }

    /// Discovers the other masters, unless that was done recently. If it fails, no masters are added.
    pub fn refresh_masters(&self) {
        if self.masters().is_older_than(super::connection::LIVENESS_INTERVAL)
            && let Err(error) = self.discover()
        {
            log::debug!("cannot list the other masters: {error}");
        }
    }

    /// Runs a query on all masters in parallel, each on its own connection. The current master's result comes first.
    pub fn query_all<T: Send>(
        &self,
        question: impl Fn(&mut Connection) -> Result<T, AskError> + Sync,
    ) -> Vec<(Address, Result<T, AskError>)> {
        let mut addresses = self.masters().others(self.address());
        addresses.insert(0, self.address().clone());
        thread::scope(|scope| {
            let start = |address| {
                let mut connection = self.short_timeout_to(address);
                let question = &question;
                scope.spawn(move || question(&mut connection))
            };
            let threads: Vec<_> = addresses.iter().map(start).collect();
            let outcomes = threads.into_iter().map(|thread| thread.join().expect("a question does not panic"));
            addresses.iter().cloned().zip(outcomes).collect()
        })
    }

    pub(crate) fn short_timeout_to(&self, address: &Address) -> Connection {
        let mut connection = self.pinned_to(address);
        connection.timeout = self.timeout.min(DISCOVERY_TIMEOUT);
        connection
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
    fn addresses_are_separated_by_commas_or_spaces_and_tried_round_robin() {
        let all = parse_addresses("a:1,b:1, c:1 a:1").unwrap();
        let masters = KnownMasters::new(address("a:1"), all);
        assert_eq!(masters.others(&address("b:1")), [address("c:1"), address("a:1")]);
        for wrong in ["", ",", "a:1,b"] {
            assert!(parse_addresses(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_long_unavailable_master_is_awaited_only_for_its_own_jobs() {
        let masters = KnownMasters::new(address("a:1"), [address("b:1")]);
        let job = |id| JobRef::Id(JobId::new(id).unwrap());
        let not_found_at = [address("b:1")];
        masters.state().masters[0].id = ServerId::new("3fa9c1d2-0000");
        masters.on_opened(&address("a:1"), &Err(ConnectionError::NobodyListens(address("a:1"))));
        assert_eq!(masters.possible_holders(&job("77777777-1-1"), &not_found_at), [address("a:1")]);
        masters.state().masters[0].down_since = Instant::now().checked_sub(OUTAGE_TIMEOUT);
        assert_eq!(masters.possible_holders(&job("77777777-1-1"), &not_found_at), []);
        assert_eq!(masters.possible_holders(&job("3fa9c1d2-1-1"), &not_found_at), [address("a:1")]);
    }
}
