//! The links to other masters (*partners*) for slot lending: connects, exchanges HELLO, sends keepalives and detects
//! failures.
//!
//! A neighbour's *grant* is its permissions on this master.
//!
//! A borrower opens a link when it first needs it, and closes it after [`IDLE_TIMEOUT`] without use, so an idle cluster
//! has none. The two links to a neighbour, one for lending and one for borrowing, are opened by the master that has the
//! token, and stay open.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_state_machine::links::LinkOwner;
use mutirao_state_machine::requests::REQUEST_TIMEOUT;
use mutirao_state_machine::{Effect, LinkId, LogLevel, Outbox, Output};
use mutirao_wire::slots::{LoanSide, SlotHello, SlotMessage};
use mutirao_wire::time::{Backoff, Seconds, Time};
use mutirao_wire::{Address, Body, Host, MAX_NAME_BYTES, Message, ServerId};

use super::{NeighbourGrant, SlotNotice};

/// How long a link stays open while no slots are lent or requested on it.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The keepalive interval on a link with no slots in use. It can be long, because heartbeats or gossip detect the
/// failure of an idle partner.
const IDLE_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(60);

/// The minimum and maximum timeout that a partner can request.
const TIMEOUT_RANGE: (Duration, Duration) = (Duration::from_millis(30), Duration::from_secs(24 * 3600));

/// The backoff between connection attempts. It is short enough to reach a restarted partner before its timeout expires.
const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// The reconnect delay for a circle member once the fast retries have failed. Dozens of members may be offline all
/// night.
const CIRCLE_RECONNECT_DELAY: Duration = Duration::from_secs(10);
const CIRCLE_FAST_RETRIES: u32 = 30;

/// The delay before reconnecting to a master that answered with an error.
const REFUSAL_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Maximum number of links. Each of the 256 members of a group needs two.
const MAX_LINKS: usize = 2048;

/// A master of this cluster that may lend slots.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LenderCandidate {
    pub server_id: ServerId,
    pub address: Address,
    /// Whether the master had waiting jobs when it last reported.
    pub is_busy: bool,
}

/// What the node already knows about a master when that master's HELLO arrives.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct KnownPeerInfo {
    /// The host at the other end of the link.
    pub host: Host,
    /// The known address of the master named in the HELLO. `None` unless the link comes from the host in that address.
    pub address: Option<Address>,
    /// Whether the link comes from another machine and has not been authenticated.
    pub is_unauthenticated: bool,
}

/// How files are transferred between this master and a partner. The side that opened the slot link also opens the file
/// connections.
#[derive(Clone, Copy, Debug)]
pub struct FileRoute<'a> {
    pub partner: &'a ServerId,
    /// Whether the partner belongs to another lab.
    pub is_neighbour: bool,
    /// The slot lending link to the partner.
    pub link: LinkId,
    /// The address of the partner, if this master has opened the link.
    pub outbound_address: Option<&'a Address>,
    /// The transfer token that a lender sends as `FILES` if it relays files.
    pub token: Option<&'a str>,
    /// Whether to keep a connection for file transfers open even while no job needs one.
    pub keep_open: bool,
    /// The number of the borrower's attempts running at the lender.
    pub running: usize,
}

/// Another master that lends or borrows slots, as described by its latest HELLO.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct SlotPartner {
    /// The partner's id. A neighbour's is prefixed with the name of its grant, so that it cannot impersonate another
    /// master.
    pub(super) id: ServerId,
    pub(super) name: String,
    /// The partner's address. It is given to local workers as the source of the files of the partner's jobs.
    pub(super) address: Address,
    /// Whether the link comes from the host at which this node already knows the master `id`.
    pub(super) is_recognised: bool,
    /// Whether the partner accepts jobs from other machines without authentication.
    pub(super) is_open: bool,
    /// Whether both sides sent `QUIET`, agreeing to infrequent keepalives while idle.
    pub(super) is_quiet: bool,
    /// The token for file connections to a lender that relays files.
    pub(super) transfer_token: Option<String>,
    pub(super) timeout: Duration,
    /// The partner's permissions, if it is a neighbour.
    pub(super) grant: Option<NeighbourGrant>,
}

impl SlotPartner {
    /// Whether the partner's links get frequent keepalives even with no slots in use. This applies to neighbours,
    /// except those that agreed on `QUIET` because their circle has too many links for frequent keepalives.
    pub(super) fn is_always_watched(&self) -> bool {
        self.grant.is_some() && !self.is_quiet
    }

    /// The circle that makes the partner a neighbour, if any.
    pub(super) fn circle(&self) -> Option<&str> {
        self.grant.as_ref()?.circle.as_deref()
    }

    /// The display name of one of the partner's workers. A circle member's workers get the suffix `@circle`, so that
    /// they cannot pass for local workers or those of an invited neighbour.
    pub(super) fn worker_display_name<'a>(&self, given: &'a str) -> Cow<'a, str> {
        let Some(circle) = self.circle() else { return given.into() };
        let max_len = MAX_NAME_BYTES.saturating_sub(circle.len() + 1);
        let stem = (0..=max_len).rev().find_map(|end| given.get(..end)).unwrap_or_default();
        format!("{stem}@{circle}").into()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct SlotLink {
    /// Whether this master is the lender or the borrower on this link.
    side: LoanSide,
    /// The remote address, if this master opened the link.
    outbound_address: Option<Address>,
    /// The partner and its timeout. `None` before its HELLO.
    partner: Option<(ServerId, Duration)>,
    last_received: Time,
    last_sent: Time,
    /// Whether the link gets frequent keepalives, so that a failure is detected within the timeout. True if slots are
    /// in use or `SlotPartner::is_always_watched` applies.
    is_watched: bool,
}

/// The connection and retry state of an address that this master connects to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct ConnectTarget {
    link: Option<LinkId>,
    retry_at: Time,
    failures: u32,
    /// The neighbour's permissions, if the address is a neighbour's. This master keeps reconnecting to a neighbour
    /// until it answers.
    grant: Option<NeighbourGrant>,
    /// Why the last link closed. Cleared by the next HELLO.
    last_error: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct SlotLinks {
    /// This master's HELLO. Its `side` is set separately for each link.
    pub(super) hello: SlotHello,
    table: BTreeMap<LinkId, SlotLink>,
    targets: BTreeMap<(LoanSide, Address), ConnectTarget>,
    /// The permissions of the inbound links on which a neighbour has presented its token.
    grants: BTreeMap<LinkId, NeighbourGrant>,
    opened_count: u64,
    pub(super) out: Outbox<SlotNotice>,
}

impl SlotLinks {
    pub(super) fn new(hello: SlotHello) -> SlotLinks {
        SlotLinks {
            hello,
            table: BTreeMap::new(),
            targets: BTreeMap::new(),
            grants: BTreeMap::new(),
            opened_count: 0,
            out: Outbox::default(),
        }
    }

    /// Adds a neighbour that this master should stay connected to.
    pub(super) fn add_neighbour(&mut self, address: &Address, grant: &NeighbourGrant) {
        for side in LoanSide::ALL {
            self.targets.insert(
                (side, address.clone()),
                ConnectTarget { grant: Some(grant.clone()), ..ConnectTarget::default() },
            );
        }
    }

    pub(super) fn neighbour_name(&self, address: &Address) -> Option<String> {
        let grant_on = |side| self.targets.get(&(side, address.clone()))?.grant.as_ref();
        LoanSide::ALL.into_iter().find_map(grant_on).map(|grant| grant.name.clone())
    }

    /// Stops connecting to an address. Returns its links, which the caller must close.
    pub(super) fn remove_target(&mut self, address: &Address) -> Vec<LinkId> {
        LoanSide::ALL.into_iter().filter_map(|side| self.targets.remove(&(side, address.clone()))?.link).collect()
    }

    pub(super) fn set_grant(&mut self, link: LinkId, grant: NeighbourGrant) {
        self.grants.insert(link, grant);
    }

    /// Opens a link to an address, unless one exists or the reconnect backoff has not elapsed.
    pub(super) fn connect(&mut self, side: LoanSide, address: &Address, now: Time) {
        if self.targets.len() >= 2 * MAX_LINKS {
            self.targets.retain(|_, target| target.link.is_some() || target.grant.is_some());
        }
        let target = self.targets.entry((side, address.clone())).or_default();
        if target.link.is_some() || now < target.retry_at {
            return;
        }
        if self.table.len() >= MAX_LINKS {
            target.retry_at = now + REFUSAL_RETRY_DELAY;
            return;
        }
        let link = LinkOwner::Slots.link(self.opened_count);
        self.opened_count += 1;
        target.link = Some(link);
        self.table.insert(link, SlotLink::new(side, Some(address.clone()), now));
        self.out.output(Output::Open { link, address: address.clone(), within: REQUEST_TIMEOUT });
    }

    /// When this master may next connect to `address` as a borrower. `None` if it already has a link.
    pub(super) fn next_connect_at(&self, address: &Address) -> Option<Time> {
        match self.targets.get(&(LoanSide::Borrower, address.clone())) {
            Some(target) => target.link.is_none().then_some(target.retry_at),
            None => Some(Time::ZERO),
        }
    }

    /// The address of an outbound link.
    pub(super) fn outbound_address(&self, link: LinkId) -> Option<&Address> {
        self.table.get(&link)?.outbound_address.as_ref()
    }

    pub(super) fn file_route<'a>(&'a self, link: LinkId, partner: &'a SlotPartner, running: usize) -> FileRoute<'a> {
        FileRoute {
            partner: &partner.id,
            is_neighbour: partner.grant.is_some(),
            link,
            outbound_address: self.outbound_address(link),
            token: partner.transfer_token.as_deref(),
            keep_open: partner.is_always_watched(),
            running,
        }
    }

    /// Whether this is an outbound link to a master of this cluster, rather than to a neighbour.
    pub(super) fn is_outbound_to_member(&self, link: LinkId) -> bool {
        let key = self.table.get(&link).and_then(|it| Some((it.side, it.outbound_address.clone()?)));
        key.is_some_and(|key| self.targets.get(&key).is_none_or(|target| target.grant.is_none()))
    }

    /// The permissions of the neighbour on this link, whichever side has opened it.
    pub(super) fn grant_on(&self, link: LinkId) -> Option<&NeighbourGrant> {
        let target =
            self.table.get(&link).and_then(|entry| self.targets.get(&(entry.side, entry.outbound_address.clone()?)));
        target.and_then(|target| target.grant.as_ref()).or(self.grants.get(&link))
    }

    fn is_in_circle(&self, link: LinkId) -> bool {
        self.grant_on(link).is_some_and(|grant| grant.circle.is_some())
    }

    pub(super) fn on_opened(&mut self, link: LinkId, now: Time) {
        if let Some(side) = self.table.get(&link).map(|it| it.side) {
            self.send(
                link,
                SlotMessage::Hello(SlotHello { side, is_quiet: self.is_in_circle(link), ..self.hello.clone() }),
                now,
            );
        }
    }

    /// Handles a partner's HELLO. Returns this master's side and the partner, or the reason for rejecting the link.
    pub(super) fn on_hello(
        &mut self,
        link: LinkId,
        hello: SlotHello,
        known: KnownPeerInfo,
        now: Time,
    ) -> Result<(LoanSide, SlotPartner), &'static str> {
        let side = hello.side.opposite();
        if !self.table.contains_key(&link) {
            if link.is_outbound() || self.table.len() >= MAX_LINKS {
                return Err("this connection cannot be used to lend or borrow slots");
            }
            self.table.insert(link, SlotLink::new(side, None, now));
            self.on_opened(link, now);
        }
        let entry = self.table.get_mut(&link).expect("it is known or was just added");
        if entry.side != side || entry.partner.is_some() || hello.server_id == self.hello.server_id {
            return Err("cannot open a lending connection: the HELLO is repeated, has the wrong SIDE, or was sent by \
                 this master itself");
        }
        let target = entry.outbound_address.clone().and_then(|address| self.targets.get_mut(&(side, address)));
        let grant = target.as_ref().and_then(|it| it.grant.clone()).or_else(|| self.grants.get(&link).cloned());
        let id = match &grant {
            Some(grant) => ServerId::new(format!("{}/{}", grant.name, hello.server_id.tag())),
            None => Some(hello.server_id),
        };
        let id = id.ok_or("`SERVER_ID` is too long")?;
        let port = u16::try_from(hello.port).map_err(|_| "`PORT` is above 65535")?;
        if let Some(target) = target {
            target.last_error = None;
        }
        let name = match &grant {
            // A circle member is not individually trusted, and could claim any neighbour's name.
            Some(grant) if grant.circle.is_some() => grant.name.clone(),
            _ => hello.name,
        };
        if grant.is_some() && side == LoanSide::Borrower {
            self.out.log_limited(LogLevel::Info, "neighbours", format!("neighbour {name} is connected"));
        }
        let timeout = hello.timeout.clamp(TIMEOUT_RANGE.0, TIMEOUT_RANGE.1);
        let known_address = known.address.filter(|_| grant.is_none());
        entry.partner = Some((id.clone(), timeout));
        entry.last_received = now;
        let partner = SlotPartner {
            id,
            name,
            is_recognised: known_address.is_some(),
            address: entry.outbound_address.clone().or(known_address).unwrap_or(Address { host: known.host, port }),
            is_quiet: hello.is_quiet && self.is_in_circle(link),
            // The token is sent in an HTTP request head, so it must be validated.
            transfer_token: hello
                .files
                .filter(|token| token.len() <= 1024 && token.bytes().all(|byte| byte.is_ascii_graphic())),
            is_open: hello.open || (known.is_unauthenticated && grant.is_none()),
            timeout,
            grant,
        };
        Ok((side, partner))
    }

    /// The id and name of the neighbour that has opened this link, for the record of its refusal. `None` if the link
    /// is another kind, or the neighbour's second one, which is refused together with the first.
    pub(super) fn refused_neighbour(&self, link: LinkId, hello: &SlotHello) -> Option<(ServerId, String)> {
        let grant = self.grants.get(&link)?;
        let id = ServerId::new(format!("{}/{}", grant.name, hello.server_id.tag()))?;
        (hello.side == LoanSide::Borrower).then(|| (id, grant.name.clone()))
    }

    /// Records that a message has arrived. Returns this master's side and the partner's id, or `None` before its HELLO.
    pub(super) fn on_message(&mut self, link: LinkId, now: Time) -> Option<(LoanSide, ServerId)> {
        let entry = self.table.get_mut(&link)?;
        entry.last_received = now;
        Some((entry.side, entry.partner.as_ref()?.0.clone()))
    }

    pub(super) fn contains(&self, link: LinkId) -> bool {
        self.table.contains_key(&link)
    }

    pub(super) fn send(&mut self, link: LinkId, message: SlotMessage, now: Time) {
        if let Some(entry) = self.table.get_mut(&link) {
            entry.last_sent = now;
            self.out.send(link, Message::plain(Body::Slots(Box::new(message))));
        }
    }

    /// Asks the node to close a link. The node later reports the closure to `on_closed`, as for any other link.
    pub(super) fn close(&mut self, link: LinkId) {
        self.out.push(Effect::Close { link });
    }

    /// Handles an error message from the partner by closing the link.
    pub(super) fn on_error(&mut self, link: LinkId, reason: String, now: Time) -> Option<(LoanSide, ServerId)> {
        let key = self.table.get(&link).and_then(|it| Some((it.side, it.outbound_address.clone()?)));
        let ended = self.on_closed(link, &reason, now);
        if let Some(target) = key.and_then(|key| self.targets.get_mut(&key)).filter(|_| ended.is_none()) {
            target.retry_at = now + REFUSAL_RETRY_DELAY;
        }
        self.close(link);
        ended
    }

    /// Handles a link that closed or failed to open. Returns this master's role and the partner's id, if its HELLO had
    /// arrived.
    pub(super) fn on_closed(&mut self, link: LinkId, reason: &str, now: Time) -> Option<(LoanSide, ServerId)> {
        let is_in_circle = self.is_in_circle(link);
        self.grants.remove(&link);
        let SlotLink { side, outbound_address, partner, .. } = self.table.remove(&link)?;
        if let Some(address) = outbound_address
            && let Some(target) = self.targets.get_mut(&(side, address.clone()))
        {
            // Reset the backoff only after a link that stayed up for a while.
            if partner.is_some() && now.since(target.retry_at) > REQUEST_TIMEOUT {
                target.failures = 0;
            }
            target.link = None;
            let is_offline = is_in_circle && target.failures >= CIRCLE_FAST_RETRIES;
            target.retry_at =
                now + if is_offline { CIRCLE_RECONNECT_DELAY } else { RECONNECT_BACKOFF.delay(target.failures) };
            target.failures = target.failures.saturating_add(1);
            let is_new_error = target.last_error.as_deref() != Some(reason);
            if target.grant.is_some() && side == LoanSide::Borrower && is_new_error {
                let text = format!("neighbour {address} is not connected: {reason}; retrying");
                self.out.log_limited(LogLevel::Warn, "neighbours", text);
            }
            target.last_error = Some(reason.to_owned());
        }
        Some((side, partner?.0))
    }

    /// Sets whether a failure of this link must be detected within the timeout.
    pub(super) fn set_watched(&mut self, link: LinkId, is_watched: bool, now: Time) {
        let Some(entry) = self.table.get_mut(&link) else { return };
        if is_watched && !entry.is_watched {
            // Restart the timeout, because the partner had no reason to send anything until now.
            entry.last_received = now;
        }
        entry.is_watched = is_watched;
    }

    /// Whether a keepalive must be sent on this link.
    pub(super) fn is_keepalive_due(&self, link: LinkId, now: Time) -> bool {
        self.table.get(&link).and_then(SlotLink::keepalive_at).is_some_and(|due| due <= now)
    }

    /// Reconnects to the neighbours that are due. Returns the links that have timed out, each with the reason.
    pub(super) fn tick(&mut self, now: Time) -> Vec<(LinkId, String)> {
        let due = self.targets.iter().filter(|(_, it)| it.grant.is_some() && it.link.is_none() && it.retry_at <= now);
        for (side, address) in due.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.connect(side, &address, now);
        }
        let silent = self.table.iter().filter(|(_, link)| link.times_out_at(self.hello.timeout) <= now);
        silent.map(|(id, link)| (*id, format!("no message for {} s", Seconds(now.since(link.last_received))))).collect()
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        let links =
            self.table.values().flat_map(|link| [link.keepalive_at(), Some(link.times_out_at(self.hello.timeout))]);
        let neighbours = self.targets.values().filter(|it| it.grant.is_some() && it.link.is_none());
        links.flatten().chain(neighbours.map(|target| target.retry_at)).min()
    }

    pub(super) fn compensate_for_suspend(&mut self, lost: Duration, now: Time) {
        self.table.values_mut().for_each(|link| link.last_received = (link.last_received + lost).min(now));
    }

    /// Whether the latest link to any lender in this cluster has failed.
    pub(super) fn has_failed_lender_link(&self) -> bool {
        let has_failed = |target: &ConnectTarget| target.grant.is_none() && target.last_error.is_some();
        self.targets.iter().any(|((side, _), target)| *side == LoanSide::Borrower && has_failed(target))
    }

    /// The neighbours that this master connects to, each with the last error if it is disconnected.
    pub(super) fn neighbours(&self) -> impl Iterator<Item = (&Address, &NeighbourGrant, Option<&str>)> {
        let targets = self.targets.iter().filter(|((side, _), _)| *side == LoanSide::Lender);
        targets.filter_map(|((_, address), it)| Some((address, it.grant.as_ref()?, it.last_error.as_deref())))
    }

    /// The neighbours that cannot be reached, each with the reason.
    pub(super) fn unreachable_neighbours(&self) -> impl Iterator<Item = (&Address, &str)> {
        let neighbours =
            self.targets.iter().filter(|((side, _), it)| *side == LoanSide::Borrower && it.grant.is_some());
        neighbours.filter_map(|((_, address), target)| Some((address, target.last_error.as_deref()?)))
    }
}

impl SlotLink {
    fn new(side: LoanSide, outbound_address: Option<Address>, now: Time) -> SlotLink {
        SlotLink { side, outbound_address, partner: None, last_received: now, last_sent: now, is_watched: false }
    }

    fn keepalive_at(&self) -> Option<Time> {
        let (_, timeout) = self.partner.as_ref()?;
        Some(self.last_sent + if self.is_watched { *timeout / 3 } else { IDLE_KEEPALIVE_INTERVAL })
    }

    fn times_out_at(&self, timeout: Duration) -> Time {
        match (&self.partner, self.is_watched) {
            (None, _) => self.last_received + 2 * REQUEST_TIMEOUT,
            (Some(_), true) => self.last_received + timeout,
            (Some(_), false) => self.last_received + 3 * IDLE_KEEPALIVE_INTERVAL,
        }
    }
}
