//! Cluster-wide history search: requests a page from each peer, and merges the pages once all have arrived or the
//! search times out.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{LinkId, Outbox, StateMachine};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Body, ErrorAnswer, ErrorCode, HistoryAnswer, HistoryEntry, HistoryQuery, MAX_QUOTE, Message, RequestId, ServerId,
    Unreached, quote,
};

use super::page::{MAX_PAGE_BYTES, limit};

/// How long peers have to answer.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of concurrent searches. Each one buffers a page per peer.
const MAX_SEARCHES: usize = 64;

/// The maximum number of peers queried per search. Each one takes up space in the cursor.
const MAX_PEERS: usize = 255;

/// The prefix of the `ID` of requests to peers.
const REQUEST_ID_PREFIX: &str = "history-";

/// A master that has not answered.
#[derive(Debug)]
pub struct PendingPeer {
    /// The master's id, and the link on which its answer is expected. `None` if no answer can arrive.
    pub link: Option<(ServerId, LinkId)>,
    pub unreached: Unreached,
}

/// One master's unmerged entries. Their ages are relative to the start of the search.
#[derive(Debug)]
struct MasterPage {
    master: ServerId,
    entries: VecDeque<HistoryEntry>,
    /// The cursor position of the master's next page, or 0 if there is none.
    next: u64,
}

#[derive(Debug)]
struct HistorySearch {
    id: Option<RequestId>,
    reply: Reply,
    query: HistoryQuery,
    started_at: Time,
    peers: Vec<PendingPeer>,
    pages: Vec<MasterPage>,
}

impl HistorySearch {
    fn add(&mut self, master: ServerId, mut page: HistoryAnswer, now: Time) {
        for entry in &mut page.entries {
            entry.age = entry.age.saturating_sub(now.since(self.started_at));
            // Facts refer to their entry by its sequence number, which is unique only within one master.
            *entry.facts = Default::default();
        }
        let next = page.next.filter(|_| !page.entries.is_empty()).and_then(|next| next.get(&master)).unwrap_or(0);
        self.pages.push(MasterPage { master, entries: page.entries.into(), next });
    }

    /// Takes the peer whose answer is expected on this link.
    fn take_peer(&mut self, link: LinkId) -> Option<(ServerId, Unreached)> {
        let at = self.peers.iter().position(|peer| peer.link.as_ref().is_some_and(|(_, it)| *it == link))?;
        let PendingPeer { link, unreached } = self.peers.remove(at);
        Some((link?.0, unreached))
    }

    fn fail(&mut self, link: LinkId, reason: &str) {
        if let Some((_, peer)) = self.take_peer(link) {
            self.peers
                .push(PendingPeer { link: None, unreached: Unreached { reason: quote(reason, MAX_QUOTE), ..peer } });
        }
    }

    fn merge(&mut self, now: Time) -> HistoryAnswer {
        // Masters that did not answer keep their cursor positions. For the others, use `u64::MAX` for now, so that the
        // size computed for the answer leaves room for any real position.
        let mut cursor = self.query.before.take().unwrap_or_default();
        for page in &self.pages {
            cursor.set(&page.master, u64::MAX);
        }
        let mut answer = HistoryAnswer { next: Some(cursor.clone()), ..HistoryAnswer::default() };
        let mut bytes = answer.size();
        let missing = self.peers.len();
        for (PendingPeer { mut unreached, .. }, left) in self.peers.drain(..).zip((0..missing).rev()) {
            bytes += unreached.size();
            let is_truncated = bytes > MAX_PAGE_BYTES / 2 && left > 0;
            if is_truncated {
                unreached.reason.push_str(&format!("; {left} more masters were not reached"));
            }
            answer.unreached.push(unreached);
            if is_truncated {
                break;
            }
        }
        // Stop merging when a page runs out, because that master's next page may have newer entries than any that
        // remain here.
        let is_known = |page: &MasterPage| !page.entries.is_empty() || page.next == 0;
        while answer.entries.len() < limit(&self.query) && self.pages.iter().all(is_known) {
            let pages = self.pages.iter_mut().map(|page| &mut page.entries).filter(|entries| !entries.is_empty());
            let Some(newest) = pages.min_by_key(|entries| entries[0].age) else { break };
            newest[0].age = newest[0].age.saturating_add(now.since(self.started_at));
            bytes += newest[0].size();
            if bytes > MAX_PAGE_BYTES {
                break;
            }
            answer.entries.extend(newest.pop_front());
        }
        let position = |page: &MasterPage| page.entries.front().map_or(page.next, |entry| entry.seq.saturating_add(1));
        for page in &self.pages {
            cursor.set(&page.master, position(page));
        }
        answer.next = self.pages.iter().any(|page| position(page) > 0).then_some(cursor);
        answer
    }
}

/// The searches that are waiting for answers from peers, oldest first.
#[derive(Debug, Default)]
pub struct HistorySearches {
    pending: Vec<HistorySearch>,
    count: u64,
    out: Outbox<()>,
}

impl HistorySearches {
    /// Whether this request `ID` belongs to a search, including one that has already finished.
    pub fn is_search_id(id: &RequestId) -> bool {
        id.as_str().starts_with(REQUEST_ID_PREFIX)
    }

    /// Starts a search. `own` is this master's id and local page.
    pub fn begin(
        &mut self,
        reply: Reply,
        query: HistoryQuery,
        own: (ServerId, HistoryAnswer),
        mut peers: Vec<PendingPeer>,
        now: Time,
    ) {
        if self.pending.len() >= MAX_SEARCHES {
            let detail = format!("{MAX_SEARCHES} searches are in progress; try again later");
            return self.out.error(reply, ErrorAnswer::new("HISTORY", ErrorCode::Busy, detail));
        }
        self.count += 1;
        let id = RequestId::new(format!("{REQUEST_ID_PREFIX}{}", self.count));
        let body = Body::History(Box::new(HistoryQuery { local: true, ..query.clone() }));
        for (nth, peer) in peers.iter_mut().filter(|peer| peer.link.is_some()).enumerate() {
            peer.link.take_if(|_| nth >= MAX_PEERS);
            peer.unreached.reason = match peer.link {
                Some((_, link)) => {
                    self.out.send(link, Message { id: id.clone(), body: body.clone() });
                    format!("no answer within {} s", SEARCH_TIMEOUT.as_secs())
                }
                None => format!("not searched, because a search asks at most {MAX_PEERS} peers"),
            };
        }
        let mut search = HistorySearch { id, reply, query, started_at: now, peers, pages: Vec::new() };
        search.add(own.0, own.1, now);
        self.pending.push(search);
        self.tick(now);
    }

    /// Handles a peer's answer, which is either a page or an error.
    pub fn on_answer(&mut self, link: LinkId, id: Option<RequestId>, body: Body, now: Time) {
        let Some(search) = self.pending.iter_mut().find(|search| search.id == id) else { return };
        match body {
            Body::HistoryAnswer(page) => {
                let Some((master, _)) = search.take_peer(link) else { return };
                search.add(master, *page, now);
            }
            Body::Error(error) if error.code != ErrorCode::UnknownTask => search.fail(link, &error.detail),
            _ => search.fail(link, "that master is too old to keep a history"),
        }
        self.tick(now);
    }

    /// Handles the disconnection of a client or peer.
    pub fn on_link_closed(&mut self, link: LinkId, now: Time) {
        self.pending.retain(|search| search.reply.link != link);
        for search in &mut self.pending {
            search.fail(link, "the connection was lost during the search");
        }
        self.tick(now);
    }
}

impl StateMachine for HistorySearches {
    type Notice = ();
    const RUNS_WHILE_STOPPING: bool = true;

    fn deadline(&self) -> Option<Time> {
        self.pending.first().map(|search| search.started_at + SEARCH_TIMEOUT)
    }

    fn tick(&mut self, now: Time) {
        let is_finished = |it: &mut HistorySearch| {
            it.started_at + SEARCH_TIMEOUT <= now || it.peers.iter().all(|peer| peer.link.is_none())
        };
        for mut search in self.pending.extract_if(.., is_finished) {
            let answer = search.merge(now);
            self.out.answer(search.reply, Body::HistoryAnswer(Box::new(answer)));
        }
    }

    fn outbox(&mut self) -> Option<&mut Outbox<()>> {
        Some(&mut self.out)
    }
}
