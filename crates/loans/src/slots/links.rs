//! The links to partners: opens them, exchanges HELLO, keeps them alive, and notices their end.
//!
//! A borrower opens a link when it first needs it, and closes it after [`IDLE_FOR`] without a need. So an idle cluster
//! has none. The links to a neighbour, one for each side, are opened by the master that has the token, and stay.

use std::borrow::Cow;
use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::links::LinkOwner;
use mutirao_state_machine::requests::PATIENCE;
use mutirao_state_machine::{Effect, LinkId, LogLevel, Outbox, Output};
use mutirao_wire::slots::{Hello, Side, SlotMessage};
use mutirao_wire::time::{Backoff, Seconds, Time};
use mutirao_wire::{Address, Body, Host, MAX_NAME_BYTES, Message, ServerId};

use super::{Grant, Notice};

/// A link on which nothing is lent or wanted is closed after this time.
pub(super) const IDLE_FOR: Duration = Duration::from_secs(30);

/// The time between signs of life on a link on which no slot is in use. Heartbeats or gossip watch such a partner.
const QUIET_PACE: Duration = Duration::from_secs(60);

/// The shortest and longest timeout that a partner can ask for.
const TIMEOUTS: (Duration, Duration) = (Duration::from_millis(30), Duration::from_secs(24 * 3600));

/// The pauses before an address is called again. A restarted partner is found before its timeout is over.
const AGAIN: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// The same for a member of a circle that has been away for some calls. Dozens of them may be off all night.
const AGAIN_IN_CIRCLE: Duration = Duration::from_secs(10);
const QUICK_CALLS_IN_CIRCLE: u32 = 30;

/// The pause before a master is called again that has answered with an error, as older versions do.
const AFTER_REFUSAL: Duration = Duration::from_secs(30);

/// Maximum number of links. Each of the 256 members of a group needs two.
const MAX_LINKS: usize = 2048;

/// A master of this cluster that may lend slots.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Candidate {
    pub server_id: ServerId,
    pub address: Address,
    /// Jobs waited there when it was last heard.
    pub is_busy: bool,
}

/// What the node already knows about a master when that master's HELLO arrives.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Acquaintance {
    /// The host at the other end of the link.
    pub host: Host,
    /// The address of the master with that id, if the link comes from there.
    pub address: Option<Address>,
    /// The link comes from another machine, and nobody has checked who is there.
    pub is_unchecked: bool,
}

/// How files travel between this master and a partner. They use connections that the same side opens as the link.
#[derive(Clone, Copy, Debug)]
pub struct FileRoute<'a> {
    pub partner: &'a ServerId,
    /// The link for slots.
    pub link: LinkId,
    /// The address of the partner, if this master has opened the link.
    pub called: Option<&'a Address>,
    /// What a lender that passes files on has said as `FILES`.
    pub pass: Option<&'a str>,
    /// Whether a link for files should be open even while no job needs one.
    pub is_kept_ready: bool,
    /// How many attempts run for the borrower.
    pub running: usize,
}

/// A partner, as its latest HELLO has described it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Partner {
    /// Its id. For a neighbour the name of its grant comes first, so that it cannot pose as another master.
    pub(super) id: ServerId,
    pub(super) name: String,
    /// Where it serves plain files.
    pub(super) address: Address,
    /// The link comes from the host of the master with this id.
    pub(super) is_recognised: bool,
    /// Anybody on other machines can give it jobs.
    pub(super) is_open: bool,
    /// It wants to know what its jobs have printed so far.
    pub(super) takes_progress: bool,
    /// It wants to know which of its jobs get almost no CPU.
    pub(super) takes_starved: bool,
    pub(super) takes_raise: bool,
    /// It knows that jobs have needs.
    pub(super) takes_needs: bool,
    /// Both sides have said `QUIET`.
    pub(super) is_quiet: bool,
    /// The pass for links to a lender that passes files on.
    pub(super) files: Option<String>,
    pub(super) timeout: Duration,
    /// `Some` for a neighbour.
    pub(super) grant: Option<Grant>,
}

impl Partner {
    /// Whether its links are watched even while no slot is in use. A circle has too many for that.
    pub(super) fn is_always_watched(&self) -> bool {
        self.grant.is_some() && !self.is_quiet
    }

    /// The circle through which it is a neighbour.
    pub(super) fn circle(&self) -> Option<&str> {
        self.grant.as_ref()?.circle.as_deref()
    }

    /// What lists call a worker of it. That of a member of a circle cannot pass for an own or an invited neighbour's.
    pub(super) fn name_of_worker<'a>(&self, given: &'a str) -> Cow<'a, str> {
        let Some(circle) = self.circle() else { return given.into() };
        let room = MAX_NAME_BYTES.saturating_sub(circle.len() + 1);
        let stem = (0..=room).rev().find_map(|end| given.get(..end)).unwrap_or_default();
        format!("{stem}@{circle}").into()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Link {
    /// The side of this master.
    side: Side,
    /// The address, if this master has opened the link.
    called: Option<Address>,
    /// The partner and its timeout. `None` before its HELLO.
    partner: Option<(ServerId, Duration)>,
    heard: Time,
    said: Time,
    /// Slots are in use, or the partner is always watched. Then a failure must be noticed within the timeout.
    is_watched: bool,
}

/// An address that this master calls.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Contact {
    link: Option<LinkId>,
    again: Time,
    failures: u32,
    /// `Some` for a neighbour, which is called again until it answers.
    grant: Option<Grant>,
    /// Why the last link ended, until the next HELLO.
    trouble: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Links {
    /// What this master says about itself. Its side is set for each link.
    pub(super) own: Hello,
    table: SortedMap<LinkId, Link>,
    contacts: SortedMap<(Side, Address), Contact>,
    /// The grants of accepted links on which a neighbour has shown its token.
    grants: SortedMap<LinkId, Grant>,
    count: u64,
    pub(super) out: Outbox<Notice>,
}

impl Links {
    pub(super) fn new(own: Hello) -> Links {
        Links {
            own,
            table: SortedMap::new(),
            contacts: SortedMap::new(),
            grants: SortedMap::new(),
            count: 0,
            out: Outbox::default(),
        }
    }

    /// Keeps links to this neighbour from now on.
    pub(super) fn add_neighbour(&mut self, address: &Address, grant: &Grant) {
        for side in Side::ALL {
            self.contacts.insert((side, address.clone()), Contact { grant: Some(grant.clone()), ..Contact::default() });
        }
    }

    /// Stops calling an address. Returns its links, which the caller must end.
    pub(super) fn forget(&mut self, address: &Address) -> Vec<LinkId> {
        Side::ALL.into_iter().filter_map(|side| self.contacts.remove(&(side, address.clone()))?.link).collect()
    }

    pub(super) fn grant(&mut self, link: LinkId, grant: Grant) {
        self.grants.insert(link, grant);
    }

    /// Opens a link to an address, unless there is one or the last has just failed.
    pub(super) fn call(&mut self, side: Side, address: &Address, now: Time) {
        if self.contacts.len() >= 2 * MAX_LINKS {
            self.contacts.retain(|_, contact| contact.link.is_some() || contact.grant.is_some());
        }
        let contact = self.contacts.entry((side, address.clone())).or_default();
        if contact.link.is_some() || now < contact.again {
            return;
        }
        if self.table.len() >= MAX_LINKS {
            contact.again = now + AFTER_REFUSAL;
            return;
        }
        let link = LinkOwner::Slots.link(self.count);
        self.count += 1;
        contact.link = Some(link);
        let called = Some(address.clone());
        self.table.insert(link, Link { side, called, partner: None, heard: now, said: now, is_watched: false });
        self.out.output(Output::Open { link, address: address.clone(), within: PATIENCE });
    }

    /// The earliest time at which this master may connect to this address to borrow. `None` if it has a link already.
    pub(super) fn callable_at(&self, address: &Address) -> Option<Time> {
        match self.contacts.get(&(Side::Borrower, address.clone())) {
            Some(contact) => contact.link.is_none().then_some(contact.again),
            None => Some(Time::ZERO),
        }
    }

    /// The address that this master has called for a link.
    pub(super) fn called(&self, link: LinkId) -> Option<&Address> {
        self.table.get(&link)?.called.as_ref()
    }

    pub(super) fn file_route<'a>(&'a self, link: LinkId, partner: &'a Partner, running: usize) -> FileRoute<'a> {
        FileRoute {
            partner: &partner.id,
            link,
            called: self.called(link),
            pass: partner.files.as_deref(),
            is_kept_ready: partner.is_always_watched(),
            running,
        }
    }

    /// Whether this master has opened the link, and not to a neighbour.
    pub(super) fn has_called_member(&self, link: LinkId) -> bool {
        let key = self.table.get(&link).and_then(|it| Some((it.side, it.called.clone()?)));
        key.is_some_and(|key| self.contacts.get(&key).is_none_or(|contact| contact.grant.is_none()))
    }

    fn is_in_circle(&self, link: LinkId) -> bool {
        let contact = self.table.get(&link).and_then(|entry| self.contacts.get(&(entry.side, entry.called.clone()?)));
        let grant = contact.and_then(|contact| contact.grant.as_ref()).or(self.grants.get(&link));
        grant.is_some_and(|grant| grant.circle.is_some())
    }

    pub(super) fn opened(&mut self, link: LinkId, now: Time) {
        if let Some(side) = self.table.get(&link).map(|it| it.side) {
            self.send(
                link,
                SlotMessage::Hello(Hello { side, is_quiet: self.is_in_circle(link), ..self.own.clone() }),
                now,
            );
        }
    }

    /// Takes the HELLO of a partner. Returns the side of this master and the partner, or why the link is useless.
    pub(super) fn hello(
        &mut self,
        link: LinkId,
        hello: Hello,
        known: Acquaintance,
        now: Time,
    ) -> Result<(Side, Partner), &'static str> {
        let side = hello.side.opposite();
        if !self.table.contains_key(&link) {
            if link.is_outbound() || self.table.len() >= MAX_LINKS {
                return Err("this connection cannot be used for slots");
            }
            let new = Link { side, called: None, partner: None, heard: now, said: now, is_watched: false };
            self.table.insert(link, new);
            self.opened(link, now);
        }
        let entry = self.table.get_mut(&link).expect("it is known or was just added");
        if entry.side != side || entry.partner.is_some() || hello.server_id == self.own.server_id {
            return Err("this HELLO is repeated, has the wrong SIDE, or comes from the receiver itself");
        }
        let contact = entry.called.clone().and_then(|address| self.contacts.get_mut(&(side, address)));
        let grant = contact.as_ref().and_then(|it| it.grant.clone()).or_else(|| self.grants.get(&link).cloned());
        let id = match &grant {
            Some(grant) => ServerId::new(format!("{}/{}", grant.name, hello.server_id.tag())),
            None => Some(hello.server_id),
        };
        let id = id.ok_or("`SERVER_ID` is too long")?;
        let port = u16::try_from(hello.port).map_err(|_| "`PORT` is above 65535")?;
        if let Some(contact) = contact {
            contact.trouble = None;
        }
        let name = match &grant {
            // Nobody here has chosen to believe a member of a circle, which could call itself like any neighbour.
            Some(grant) if grant.circle.is_some() => grant.name.clone(),
            _ => hello.name,
        };
        if grant.is_some() && side == Side::Borrower {
            self.out.log_limited(LogLevel::Info, "neighbours", format!("neighbour {name} is connected"));
        }
        let timeout = hello.timeout.clamp(TIMEOUTS.0, TIMEOUTS.1);
        let known_address = known.address.filter(|_| grant.is_none());
        entry.partner = Some((id.clone(), timeout));
        entry.heard = now;
        let partner = Partner {
            id,
            name,
            is_recognised: known_address.is_some(),
            address: entry.called.clone().or(known_address).unwrap_or(Address { host: known.host, port }),
            takes_progress: hello.takes_progress,
            takes_starved: hello.takes_starved,
            takes_raise: hello.takes_raise,
            takes_needs: hello.takes_needs,
            is_quiet: hello.is_quiet && self.is_in_circle(link),
            // It goes into the head of an HTTP request.
            files: hello.files.filter(|pass| pass.len() <= 1024 && pass.bytes().all(|byte| byte.is_ascii_graphic())),
            is_open: hello.open || (known.is_unchecked && grant.is_none()),
            timeout,
            grant,
        };
        Ok((side, partner))
    }

    /// Notes a message. Returns the side of this master and the partner, unless that has not said HELLO.
    pub(super) fn heard(&mut self, link: LinkId, now: Time) -> Option<(Side, ServerId)> {
        let entry = self.table.get_mut(&link)?;
        entry.heard = now;
        Some((entry.side, entry.partner.as_ref()?.0.clone()))
    }

    pub(super) fn has(&self, link: LinkId) -> bool {
        self.table.contains_key(&link)
    }

    pub(super) fn send(&mut self, link: LinkId, message: SlotMessage, now: Time) {
        if let Some(entry) = self.table.get_mut(&link) {
            entry.said = now;
            self.out.send(link, Message::plain(Body::Slots(Box::new(message))));
        }
    }

    /// Closes a link. Its end comes back like that of any other.
    pub(super) fn close(&mut self, link: LinkId) {
        self.out.push(Effect::Close { link });
    }

    /// The other side has answered with an error.
    pub(super) fn refused(&mut self, link: LinkId, reason: String, now: Time) -> Option<(Side, ServerId)> {
        let key = self.table.get(&link).and_then(|it| Some((it.side, it.called.clone()?)));
        let ended = self.closed(link, &reason, now);
        if let Some(contact) = key.and_then(|key| self.contacts.get_mut(&key)).filter(|_| ended.is_none()) {
            contact.again = now + AFTER_REFUSAL;
        }
        self.close(link);
        ended
    }

    /// A link has ended or could not be opened. Returns the side of this master and the partner, if there was one.
    pub(super) fn closed(&mut self, link: LinkId, reason: &str, now: Time) -> Option<(Side, ServerId)> {
        let is_in_circle = self.is_in_circle(link);
        self.grants.remove(&link);
        let Link { side, called, partner, .. } = self.table.remove(&link)?;
        if let Some(address) = called
            && let Some(contact) = self.contacts.get_mut(&(side, address.clone()))
        {
            // Only a link that has lasted shows that the next one is worth opening at once.
            if partner.is_some() && now.since(contact.again) > PATIENCE {
                contact.failures = 0;
            }
            contact.link = None;
            let is_off = is_in_circle && contact.failures >= QUICK_CALLS_IN_CIRCLE;
            contact.again = now + if is_off { AGAIN_IN_CIRCLE } else { AGAIN.pause(contact.failures) };
            contact.failures = contact.failures.saturating_add(1);
            let is_news = contact.trouble.as_deref() != Some(reason);
            if contact.grant.is_some() && side == Side::Borrower && is_news {
                let text = format!("neighbour {address} is not connected: {reason}; it is called again");
                self.out.log_limited(LogLevel::Warn, "neighbours", text);
            }
            contact.trouble = Some(reason.to_owned());
        }
        Some((side, partner?.0))
    }

    /// Sets whether a failure of this link must be noticed within the timeout.
    pub(super) fn watch(&mut self, link: LinkId, is_watched: bool, now: Time) {
        let Some(entry) = self.table.get_mut(&link) else { return };
        if is_watched && !entry.is_watched {
            // The partner had no reason to speak until now.
            entry.heard = now;
        }
        entry.is_watched = is_watched;
    }

    /// Whether the partner on this link needs a sign of life.
    pub(super) fn is_due(&self, link: LinkId, now: Time) -> bool {
        self.table.get(&link).and_then(Link::speaks_at).is_some_and(|due| due <= now)
    }

    /// Calls the neighbours that are due. Returns the links that have been silent for too long, each with the reason.
    pub(super) fn tick(&mut self, now: Time) -> Vec<(LinkId, String)> {
        let due = self.contacts.iter().filter(|(_, it)| it.grant.is_some() && it.link.is_none() && it.again <= now);
        for (side, address) in due.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.call(side, &address, now);
        }
        let silent = self.table.iter().filter(|(_, link)| link.fails_at(self.own.timeout) <= now);
        silent.map(|(id, link)| (*id, format!("no message for {} s", Seconds(now.since(link.heard))))).collect()
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        let links = self.table.values().flat_map(|link| [link.speaks_at(), Some(link.fails_at(self.own.timeout))]);
        let neighbours = self.contacts.values().filter(|it| it.grant.is_some() && it.link.is_none());
        links.flatten().chain(neighbours.map(|contact| contact.again)).min()
    }

    pub(super) fn excuse(&mut self, lost: Duration, now: Time) {
        self.table.values_mut().for_each(|link| link.heard = (link.heard + lost).min(now));
    }

    /// Whether the last link to some master of this cluster has failed. Version 0.1 refuses such a link.
    pub(super) fn has_missed_a_lender(&self) -> bool {
        let has_failed = |contact: &Contact| contact.grant.is_none() && contact.trouble.is_some();
        self.contacts.iter().any(|((side, _), contact)| *side == Side::Borrower && has_failed(contact))
    }

    /// The neighbours that this master calls, each with the reason if its last link has ended.
    pub(super) fn neighbours(&self) -> impl Iterator<Item = (&Address, &Grant, Option<&str>)> {
        let contacts = self.contacts.iter().filter(|((side, _), _)| *side == Side::Lender);
        contacts.filter_map(|((_, address), it)| Some((address, it.grant.as_ref()?, it.trouble.as_deref())))
    }

    /// The neighbours that cannot be reached, each with the reason.
    pub(super) fn unreached(&self) -> impl Iterator<Item = (&Address, &str)> {
        let neighbours = self.contacts.iter().filter(|((side, _), it)| *side == Side::Borrower && it.grant.is_some());
        neighbours.filter_map(|((_, address), contact)| Some((address, contact.trouble.as_deref()?)))
    }
}

impl Link {
    fn speaks_at(&self) -> Option<Time> {
        let (_, timeout) = self.partner.as_ref()?;
        Some(self.said + if self.is_watched { *timeout / 3 } else { QUIET_PACE })
    }

    fn fails_at(&self, timeout: Duration) -> Time {
        match (&self.partner, self.is_watched) {
            (None, _) => self.heard + 2 * PATIENCE,
            (Some(_), true) => self.heard + timeout,
            (Some(_), false) => self.heard + 3 * QUIET_PACE,
        }
    }
}
