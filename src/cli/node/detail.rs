//! The level of detail of the live table. This is the status table that a node redraws on its terminal. It starts with
//! heartbeats only, and grows once there is work.

use mutirao_state_machine::LoadConfig;
use mutirao_wire::{Address, Host, LoadReport, NodeEntry, Status};

use super::remote_peers::source_for;
use super::view::ConsoleView;

/// The maximum number of peers whose reasons are shown below the table. `mutirao status` shows all of them.
const MAX_REASONS: usize = 3;

/// The level of detail of the live table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TableDetail {
    /// Show only which peers answer.
    Heartbeats,
    /// Also show the load and the workers, with a legend.
    Work,
    /// Always show every column, without a legend.
    Fixed,
}

impl TableDetail {
    /// The level of detail for this view. It never decreases, so that the layout does not change between jobs.
    pub(crate) fn updated(self, view: &ConsoleView) -> TableDetail {
        let is_used = |load: &LoadReport| load.workers > 0 || load.pending > 0 || load.running > 0;
        let has_work = is_used(&view.load.load) || view.nodes.iter().filter_map(|it| it.load.as_ref()).any(is_used);
        let has_workers = view.farm.as_ref().is_none_or(|farm| farm.lent > 0 || !farm.workers.is_empty());
        let usual = LoadConfig::default();
        let has_threshold = view.load.capacity != usual.capacity || view.load.cpu_threshold != usual.cpu_threshold;
        if self == TableDetail::Heartbeats && (has_work || has_workers || has_threshold) {
            TableDetail::Work
        } else {
            self
        }
    }
}

/// Explains why the first few unresponsive peers are not answering. Peers that are LEFT are skipped. `own` is this
/// node's listening address.
pub(crate) fn reasons(view: &ConsoleView, own: &str, width: u16) -> Vec<String> {
    let is_silent = |entry: &&NodeEntry| matches!(entry.status, Status::Unknown | Status::Timeout);
    let lines = |entry: &NodeEntry| {
        let address = format!("{}: ", entry.address);
        // Remove the address from the reason, because connection errors repeat it.
        let text = format!("{address}{}", entry.reason.replace(&address, ""));
        let mut lines = match text.split_once("; ") {
            Some((what, why)) if text.chars().count() > usize::from(width) => {
                vec![format!("{what};"), format!("  {why}")]
            }
            _ => vec![text],
        };
        lines.extend(
            missing_options(view, entry, own).map(|options| format!("  if it is running, restart it with {options}")),
        );
        lines
    };
    view.nodes.iter().filter(is_silent).take(MAX_REASONS).flat_map(lines).collect()
}

/// The options with which an unresponsive remote master should be restarted so that it answers this node. `None` if
/// there is nothing to suggest.
fn missing_options(view: &ConsoleView, peer: &NodeEntry, own: &str) -> Option<String> {
    let own: Address = own.parse().ok()?;
    if peer.status != Status::Unknown || peer.address.is_loopback() || view.farm.is_none() {
        return None;
    }
    if !own.is_loopback() {
        return view.is_open.then(|| "--host 0.0.0.0 --insecure".to_owned());
    }
    let host = match peer.address.host {
        Host::Ip(ip) => Host::Ip(source_for(ip).ok()?),
        Host::Name(_) => Host::Name(sysinfo::System::host_name().ok()?),
    };
    Some(format!("--peer {}", Address { host, ..own }))
}

/// Builds the legend for the terms that appear in the `shown` lines.
pub(crate) fn legend(view: &ConsoleView, shown: &[String]) -> Vec<String> {
    let threshold = view.load.cpu_threshold.get() / 10;
    let result = if view.farm.is_some() { ", so clients may be sent to a peer" } else { "" };
    let words = [
        (
            "  SATURATED",
            format!("SATURATED: more jobs are pending than --capacity; clears below {}", view.load.release),
        ),
        ("  HOT", format!("HOT: CPU load is above {threshold} %{result}")),
        ("  SCORE", "SCORE: from CPU and round trip (RTT); the lowest gets redirected clients".to_owned()),
        ("  ?", "?: not reported by the peer; its score assumes a CPU load of 50 %".to_owned()),
        ("  LEARNT", "LEARNT: whether a peer was named with --peer, or found by its heartbeat".to_owned()),
        ("no majority", "no majority: elections, locks and settings need over half of the voting masters".to_owned()),
        (" leads", "leads: this master was elected to manage locks and settings".to_owned()),
    ];
    let is_shown = |word: &str| shown.iter().any(|line| line.contains(word));
    words.into_iter().filter(|(word, _)| is_shown(word)).map(|(_, meaning)| meaning).collect()
}
