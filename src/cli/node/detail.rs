//! How much the live table says. On a terminal it begins with what heartbeats need, and grows when work appears.

use mutirao_state_machine::LoadConfig;
use mutirao_wire::{Address, Host, LoadReport, NodeEntry, Status};

use super::remote_peers::source_for;
use super::view::View;

/// Peers whose reasons stand below the table. `node status` has all of them.
const MAX_REASONS: usize = 3;

/// How much the live table says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Detail {
    /// Only which peers answer.
    Heartbeats,
    /// Also the load and the workers, with notes that explain their words.
    Work,
    /// Every column and no notes, whatever the node does.
    Fixed,
}

impl Detail {
    /// The detail for this view. It never shrinks again, so that the table does not jump between two jobs.
    pub(crate) fn grown(self, view: &View) -> Detail {
        let is_used = |load: &LoadReport| load.workers > 0 || load.pending > 0 || load.running > 0;
        let has_work = is_used(&view.load.load) || view.nodes.iter().filter_map(|it| it.load.as_ref()).any(is_used);
        let has_workers = view.farm.as_ref().is_none_or(|farm| farm.lent > 0 || !farm.workers.is_empty());
        let usual = LoadConfig::default();
        let has_threshold = view.load.capacity != usual.capacity || view.load.cpu_threshold != usual.cpu_threshold;
        if self == Detail::Heartbeats && (has_work || has_workers || has_threshold) { Detail::Work } else { self }
    }
}

/// Why the first peers that do not answer are silent, in a few lines each. That a peer has left needs no reason. `own` is
/// where this node listens.
pub(crate) fn reasons(view: &View, own: &str, width: u16) -> Vec<String> {
    let is_silent = |entry: &&NodeEntry| matches!(entry.status, Status::Unknown | Status::Timeout);
    let lines = |entry: &NodeEntry| {
        let address = format!("{}: ", entry.address);
        // The error of a connection names the address again.
        let text = format!("{address}{}", entry.reason.replace(&address, ""));
        let mut lines = match text.split_once("; ") {
            Some((what, why)) if text.chars().count() > usize::from(width) => {
                vec![format!("{what};"), format!("  {why}")]
            }
            _ => vec![text],
        };
        lines.extend(
            missing_options(view, entry, own).map(|options| format!("  if it runs, restart it with {options}")),
        );
        lines
    };
    view.nodes.iter().filter(is_silent).take(MAX_REASONS).flat_map(lines).collect()
}

/// The options without which a master on another machine does not answer this one.
fn missing_options(view: &View, peer: &NodeEntry, own: &str) -> Option<String> {
    let own: Address = own.parse().ok()?;
    if peer.status != Status::Unknown || peer.address.is_loopback() || view.farm.is_none() {
        return None;
    }
    if !own.is_loopback() {
        return view.is_open.then(|| "--host 0.0.0.0 --insecure".to_owned());
    }
    let host = match peer.address.host {
        Host::Ip(ip) => Host::Ip(source_for(ip).ok()?),
        Host::Name(_) => Host::Name(sysinfo::System::host_name()?),
    };
    Some(format!("--peer {}", Address { host, ..own }))
}

/// Explains each word of the `shown` lines that does not explain itself.
pub(crate) fn legend(view: &View, shown: &[String]) -> Vec<String> {
    let threshold = view.load.cpu_threshold.get() / 10;
    let result = if view.farm.is_some() { ", so clients may be sent to a peer" } else { "" };
    let words = [
        ("  SATURATED", format!("SATURATED: pending has passed the capacity; that ends below {}", view.load.release)),
        ("  HOT", format!("HOT: the CPU has passed {threshold} %{result}")),
        ("  SCORE", "SCORE: from CPU and round trip (RTT); the lowest gets redirected clients".to_owned()),
        ("  LEARNT", "LEARNT: whether a peer was named with --peer, or found by its heartbeat".to_owned()),
        ("no majority", "no majority: elections, locks and settings wait for more than half of the voters".to_owned()),
        (" leads", "leads: it is the master that the others have elected for locks and settings".to_owned()),
    ];
    let is_shown = |word: &str| shown.iter().any(|line| line.contains(word));
    words.into_iter().filter(|(word, _)| is_shown(word)).map(|(_, meaning)| meaning).collect()
}
