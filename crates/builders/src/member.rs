//! [`Member`], which embeds cluster membership and the shared key-value store in a program.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_auth::{TokenRequest, TokenRole};
use mutirao_client::Client;
use mutirao_client::ask::AskError as Error;
use mutirao_client::credentials::{Credentials, TokenSource};
use mutirao_core::CoreView;
use mutirao_runtime::{Running, Settings};
use mutirao_service::ExecutorConfig;
use mutirao_state_machine::Config;
use mutirao_transport::Certificates;
use mutirao_wire::shared::TAG_PREFIX;
use mutirao_wire::shared::Version;
use mutirao_wire::{Address, Event, NodeEntry, Role, Status};

use super::setup::{Setup, StartError, StatePlace, listen};

/// How long a stopping member waits for a peer to fetch its last writes.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// A lightweight embedded node. It tracks the other members and replicates all shared values, but does not vote, lend
/// workers or offer services. It leaves the cluster when dropped.
///
/// ```
/// # mod mutirao { pub use {mutirao_builders::*, mutirao_client::*, mutirao_service::Failure, serde_json::json}; }
/// use mutirao::Member;
///
/// let mut first = Member::new(0);
/// let address = first.join()?;
/// first.publish("colour", "green")?;
///
/// let mut second = Member::new(0);
/// second.set(address)?;
/// second.join()?;
/// assert_eq!(second.read("colour")?, Some(b"green".to_vec()));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use = "it does nothing until it has joined"]
pub struct Member {
    config: Config,
    changes: Vec<SetupFn>,
    tag: Option<String>,
    /// The address on which the member last listened. With port 0, a restart prefers the same port, because other nodes
    /// still expect the member there.
    address: Option<SocketAddr>,
    running: Option<(Running, Client)>,
}

type ValueVersions = BTreeMap<String, Version>;
type SetupFn = Box<dyn Fn(&mut Setup) + Send>;

impl Member {
    /// A member on this port of 127.0.0.1; 0 selects any free port. It stores nothing and has no secret. Its other
    /// defaults are those of the command line.
    pub fn new(port: u16) -> Member {
        // Use a separate group, because the masters would expect a node of their own group to vote.
        let config = Config {
            bind: (Ipv4Addr::LOCALHOST, port).into(),
            group: mutirao_state_machine::MEMBERS_GROUP.into(),
            ..Config::default()
        };
        Member { config, changes: Vec::new(), tag: None, address: None, running: None }
    }

    /// Changes any setting. `docs/library.md` lists the usual ones. The closure is called for each start.
    pub fn with(mut self, change: impl Fn(&mut Setup) + Send + 'static) -> Member {
        self.changes.push(Box::new(change));
        self
    }

    /// Sets the member's tag, a text of up to 1 MiB (such as its purpose) that others read with [`Member::tag_of`]. The
    /// tag is stored as the shared value `mutirao.tag:ID`, published on start and deleted on stop.
    pub fn tag(mut self, tag: impl Into<String>) -> Member {
        self.tag = Some(tag.into());
        self
    }

    /// The tag of a node from [`Member::get`]. `None` if it has none, or if its tag has not arrived yet.
    pub fn tag_of(&mut self, node: &NodeEntry) -> Result<Option<String>, Error> {
        let tag = self.read(&format!("{TAG_PREFIX}{}", node.key))?;
        Ok(tag.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    }

    /// The key of the member's own tag. `None` unless the member runs and has a tag.
    fn tag_key(&self) -> Option<String> {
        let (running, _) = self.running.as_ref().filter(|_| self.tag.is_some())?;
        running.inspect(|node, _| format!("{TAG_PREFIX}{}", node.identity().server_id))
    }

    /// Adds a master or member as a seed peer, given as `host:port`, before or after starting. One peer is enough to
    /// discover the rest.
    pub fn set(&mut self, peer: impl Display) -> Result<(), Error> {
        let peer = Address::parse_user_input(&peer.to_string())?;
        if !self.config.peers.contains(&peer) {
            self.config.peers.push(peer.clone());
        }
        if let Some((running, _)) = &self.running {
            running.add_peer(peer);
        }
        Ok(())
    }

    /// Like [`Member::start`]. If it has peers, it also waits until it has reached one and has all values.
    ///
    /// # Errors
    /// [`StartError::NotJoined`] after twice `config.timeout`, 12 s by default. The member then runs and keeps trying.
    pub fn join(&mut self) -> Result<SocketAddr, StartError> {
        let address = self.start()?;
        let started = Instant::now();
        let config = self.setup().config;
        let mut wanted = None;
        while !config.peers.is_empty()
            && let Err(reason) = self.check_joined(&mut wanted)
        {
            if started.elapsed() > config.timeout * 2 {
                return Err(StartError::NotJoined(reason.to_string()));
            }
            sleep(POLL_INTERVAL);
        }
        Ok(address)
    }

    /// Checks that the member has fetched all shared values. The node's readiness check is not enough, because it
    /// passes without them if the peers were down at startup. `wanted` holds the versions that a peer had at the first
    /// check. Later writes are not waited for, because peers may never stop writing.
    fn check_joined(&mut self, wanted: &mut Option<ValueVersions>) -> Result<(), Box<dyn std::error::Error>> {
        let (running, own) = self.running.as_mut().ok_or(Error::Stopped)?;
        let read =
            |node: CoreView<'_>, now| (node.masters(now).split_off(1), node.readiness(now).iter().all(|it| it.1));
        let (peers, is_ready) = running.inspect(read).ok_or(Error::Stopped)?;
        // There are no other nodes to fetch values from.
        let Some(first) = peers.first() else { return Ok(()) };
        let theirs = peer_clients(own, &peers).iter_mut().find_map(versions);
        let theirs = theirs.ok_or_else(|| {
            format!("cannot get the shared values from any peer; {}: {}", first.address, first.reason)
        })?;
        let wanted = wanted.get_or_insert_with(|| theirs.clone());
        let ours = versions(own).unwrap_or_default();
        let has_all = is_ready && theirs.keys().all(|key| ours.get(key) >= wanted.get(key));
        if has_all { Ok(()) } else { Err("the shared values are still being fetched".into()) }
    }

    fn setup(&self) -> Setup {
        let mut setup = Setup::new(self.config.clone(), ExecutorConfig::default());
        setup.state = StatePlace::Memory;
        for change in &self.changes {
            change(&mut setup);
        }
        setup
    }

    /// Starts the member on its own thread if it is not running yet, and returns its listening address. It joins the
    /// cluster in the background.
    pub fn start(&mut self) -> Result<SocketAddr, StartError> {
        if let Some((running, _)) = &self.running {
            return Ok(running.address());
        }
        let setup = self.setup();
        setup.check()?;
        let bind = setup.config.bind;
        let former = self.address.filter(|former| bind.port() == 0 && former.ip() == bind.ip());
        let listener = former.and_then(|former| listen(former).ok()).map_or_else(|| listen(bind), Ok)?;
        let address = listener.local_addr();
        let client = own_client(&setup, listener.local_addr());
        let mut launch = setup.open_all(listener)?;
        launch.settings = Settings { stored_group: None, group: None, loans: None, services: None, ..launch.settings };
        self.running = Some((launch.start(|_: &Event| ())?, client));
        if let Some((key, tag)) = self.tag_key().zip(self.tag.clone())
            && let Err(error) = self.publish(&key, tag)
        {
            log::error!("cannot publish this member's tag, so other members will not see it: {error}");
        }
        Ok(*self.address.insert(address))
    }

    /// Waits up to 3 s for a peer to fetch the latest writes, then leaves the cluster and closes the port. A member
    /// without persistent state loses its id and values.
    pub fn stop(&mut self) {
        let members = self.get();
        let tag_key = self.tag_key();
        let Some((running, mut client)) = self.running.take() else { return };
        if let Some(Err(error)) = tag_key.map(|key| client.delete(&key)) {
            log::warn!(
                "cannot remove this member's tag from the shared values, so other members may still see it: {error}"
            );
        }
        await_replication(&mut client, members.get(1..).unwrap_or_default());
        running.stop();
        if let Err(error) = running.join() {
            log::error!("this member had already stopped with an error: {error}");
        }
    }

    /// The live masters and members, beginning with this one. Empty while it is stopped.
    pub fn get(&self) -> Vec<NodeEntry> {
        let all = self.running.as_ref().and_then(|(running, _)| running.inspect(|node, now| node.masters(now)));
        all.into_iter().flatten().filter(|node| node.status == Status::Alive).collect()
    }

    /// Sets a value for the whole cluster, like [`Client::publish`].
    pub fn publish(&mut self, key: &str, value: impl AsRef<[u8]>) -> Result<Version, Error> {
        self.client()?.publish(key, value)
    }

    /// This member's copy of a value. `None` if it has none.
    pub fn read(&mut self, key: &str) -> Result<Option<Vec<u8>>, Error> {
        self.client()?.read(key)
    }

    /// A client connected to this member, which can also watch, list and delete values. Fails with [`Error::Stopped`]
    /// if the member is not running.
    pub fn client(&mut self) -> Result<&mut Client, Error> {
        self.running.as_mut().map(|(_, client)| client).ok_or(Error::Stopped)
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Waits until a peer has this member's values. Replication is pull-based, so a write just before shutdown would
/// otherwise be lost.
fn await_replication(own: &mut Client, peers: &[NodeEntry]) {
    let started = Instant::now();
    let mut peers = peer_clients(own, peers);
    for nth in (0..peers.len()).cycle() {
        if versions(&mut peers[nth]) == versions(own) {
            return;
        } else if started.elapsed() > HANDOVER_TIMEOUT {
            return log::warn!(
                "this member is stopping before any peer was seen to have all its shared values, so its last \
                 writes may be lost"
            );
        }
        sleep(POLL_INTERVAL);
    }
}

/// Creates clients for up to eight live masters among `peers`.
fn peer_clients(own: &Client, peers: &[NodeEntry]) -> Vec<Client> {
    let live = peers.iter().filter(|peer| peer.status == Status::Alive && peer.role == Some(Role::Master)).take(8);
    live.map(|peer| own.for_address(peer.address.clone()).patience(HANDOVER_TIMEOUT)).collect()
}

fn versions(client: &mut Client) -> Option<ValueVersions> {
    Some(client.keys("").ok()?.into_iter().map(|entry| (entry.key, entry.version)).collect())
}

/// Creates a client with credentials that the member's own node accepts.
fn own_client(setup: &Setup, mut bound: SocketAddr) -> Client {
    if bound.ip().is_unspecified() {
        bound.set_ip(if bound.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
    }
    let login = setup.security.secret.clone().map(|secret| {
        let request = TokenRequest::new(TokenRole::Client);
        TokenSource::Renewed(Arc::new(move || secret.issue(&request).expect("the default request is valid")))
    });
    let certificates = setup.security.certificates.clone().filter(Certificates::has_authority);
    // With TLS, connect by the advertised address, because the node's certificate is issued for that name.
    let named = setup.config.advertise.clone().filter(|_| certificates.is_some());
    Client::with_credentials(
        named.unwrap_or_else(|| Address::of(bound)),
        Credentials { login, certificates, is_insecure: false },
    )
}
