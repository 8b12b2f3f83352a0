//! Asks each peer for a page of its history, and merges the pages when all have arrived or the time is over.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{LinkId, Outbox, StateMachine};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Body, ErrorAnswer, ErrorCode, HistoryAnswer, HistoryEntry, HistoryQuery, MAX_QUOTE, Message, RequestId, ServerId,
    Unreached, quote,
};

use super::page::{ROOM, limit};

/// How long peers have to answer.
const PATIENCE: Duration = Duration::from_secs(2);

/// Maximum number of searches at a time. Each holds a page of every peer.
const MAX_SEARCHES: usize = 64;

/// Maximum number of peers that one search asks. Each takes room in the cursor.
const MAX_PEERS: usize = 255;

/// The beginning of the `ID` with which peers are asked.
const MARK: &str = "history-";

/// A master that has not answered.
#[derive(Debug)]
pub struct Peer {
    /// Its id and the link to it. `None` if no answer can come.
    pub link: Option<(ServerId, LinkId)>,
    pub unreached: Unreached,
}

/// The entries of one master that are not merged yet, with their ages at the beginning of the search.
#[derive(Debug)]
struct Page {
    master: ServerId,
    entries: VecDeque<HistoryEntry>,
    /// Where the master continues after this page. 0 if it has nothing more.
    next: u64,
}

#[derive(Debug)]
struct Search {
    id: Option<RequestId>,
    reply: Reply,
    query: HistoryQuery,
    begun: Time,
    peers: Vec<Peer>,
    pages: Vec<Page>,
}

impl Search {
    fn add(&mut self, master: ServerId, mut page: HistoryAnswer, now: Time) {
        for entry in &mut page.entries {
            entry.age = entry.age.saturating_sub(now.since(self.begun));
        }
        let next = page.next.filter(|_| !page.entries.is_empty()).and_then(|next| next.get(&master)).unwrap_or(0);
        self.pages.push(Page { master, entries: page.entries.into(), next });
    }

    /// Takes the peer whose answer is expected on this link.
    fn take_peer(&mut self, link: LinkId) -> Option<(ServerId, Unreached)> {
        let at = self.peers.iter().position(|peer| peer.link.as_ref().is_some_and(|(_, it)| *it == link))?;
        let Peer { link, unreached } = self.peers.remove(at);
        Some((link?.0, unreached))
    }

    fn fail(&mut self, link: LinkId, reason: &str) {
        if let Some((_, peer)) = self.take_peer(link) {
            self.peers.push(Peer { link: None, unreached: Unreached { reason: quote(reason, MAX_QUOTE), ..peer } });
        }
    }

    fn merge(&mut self, now: Time) -> HistoryAnswer {
        // Unreached masters keep their positions. The others get the longest one for now, to reserve its room.
        let mut cursor = self.query.before.take().unwrap_or_default();
        for page in &self.pages {
            cursor.set(&page.master, u64::MAX);
        }
        let mut answer = HistoryAnswer { next: Some(cursor.clone()), ..HistoryAnswer::default() };
        let mut bytes = answer.size();
        let missing = self.peers.len();
        for (Peer { mut unreached, .. }, left) in self.peers.drain(..).zip((0..missing).rev()) {
            bytes += unreached.size();
            let is_cut = bytes > ROOM / 2 && left > 0;
            if is_cut {
                unreached.reason.push_str(&format!("; {left} more masters were not reached"));
            }
            answer.unreached.push(unreached);
            if is_cut {
                break;
            }
        }
        // When a page is used up, the next one of that master may have newer entries than all that are left here.
        let is_known = |page: &Page| !page.entries.is_empty() || page.next == 0;
        while answer.entries.len() < limit(&self.query) && self.pages.iter().all(is_known) {
            let pages = self.pages.iter_mut().map(|page| &mut page.entries).filter(|entries| !entries.is_empty());
            let Some(newest) = pages.min_by_key(|entries| entries[0].age) else { break };
            newest[0].age = newest[0].age.saturating_add(now.since(self.begun));
            bytes += newest[0].size();
            if bytes > ROOM {
                break;
            }
            answer.entries.extend(newest.pop_front());
        }
        let position = |page: &Page| page.entries.front().map_or(page.next, |entry| entry.seq.saturating_add(1));
        for page in &self.pages {
            cursor.set(&page.master, position(page));
        }
        answer.next = self.pages.iter().any(|page| position(page) > 0).then_some(cursor);
        answer
    }
}

/// The searches that wait for peers, oldest first.
#[derive(Debug, Default)]
pub struct Searches {
    open: Vec<Search>,
    count: u64,
    out: Outbox<()>,
}

impl Searches {
    /// Whether a message with this `ID` answers a search, even one that is over.
    pub fn has_sent(id: &RequestId) -> bool {
        id.as_str().starts_with(MARK)
    }

    /// Starts a search. `own`: the id and the page of this master.
    pub fn begin(
        &mut self,
        reply: Reply,
        query: HistoryQuery,
        own: (ServerId, HistoryAnswer),
        mut peers: Vec<Peer>,
        now: Time,
    ) {
        if self.open.len() >= MAX_SEARCHES {
            let detail = format!("{MAX_SEARCHES} searches are under way; try again later");
            return self.out.error(reply, ErrorAnswer::new("HISTORY", ErrorCode::Busy, detail));
        }
        self.count += 1;
        let id = RequestId::new(format!("{MARK}{}", self.count));
        let body = Body::History(Box::new(HistoryQuery { local: true, ..query.clone() }));
        for (nth, peer) in peers.iter_mut().filter(|peer| peer.link.is_some()).enumerate() {
            peer.link.take_if(|_| nth >= MAX_PEERS);
            peer.unreached.reason = match peer.link {
                Some((_, link)) => {
                    self.out.send(link, Message { id: id.clone(), body: body.clone() });
                    format!("no answer within {} s", PATIENCE.as_secs())
                }
                None => format!("a search asks at most {MAX_PEERS} peers"),
            };
        }
        let mut search = Search { id, reply, query, begun: now, peers, pages: Vec::new() };
        search.add(own.0, own.1, now);
        self.open.push(search);
        self.tick(now);
    }

    /// Handles the page or the error of a peer.
    pub fn answered(&mut self, link: LinkId, id: Option<RequestId>, body: Body, now: Time) {
        let Some(search) = self.open.iter_mut().find(|search| search.id == id) else { return };
        match body {
            Body::HistoryAnswer(page) => {
                let Some((master, _)) = search.take_peer(link) else { return };
                search.add(master, *page, now);
            }
            Body::Error(error) if error.code != ErrorCode::UnknownTask => search.fail(link, &error.detail),
            _ => search.fail(link, "it is too old to keep a history"),
        }
        self.tick(now);
    }

    /// Handles the end of a link to a client or a peer.
    pub fn link_gone(&mut self, link: LinkId, now: Time) {
        self.open.retain(|search| search.reply.link != link);
        for search in &mut self.open {
            search.fail(link, "the connection was lost during the search");
        }
        self.tick(now);
    }
}

impl StateMachine for Searches {
    type Notice = ();
    const RUNS_WHILE_STOPPING: bool = true;

    fn deadline(&self) -> Option<Time> {
        self.open.first().map(|search| search.begun + PATIENCE)
    }

    fn tick(&mut self, now: Time) {
        let is_over = |it: &mut Search| it.begun + PATIENCE <= now || it.peers.iter().all(|peer| peer.link.is_none());
        for mut search in self.open.extract_if(.., is_over) {
            let answer = search.merge(now);
            self.out.answer(search.reply, Body::HistoryAnswer(Box::new(answer)));
        }
    }

    fn outbox(&mut self) -> Option<&mut Outbox<()>> {
        Some(&mut self.out)
    }
}
