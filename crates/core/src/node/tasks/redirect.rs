//! Handles REDIRECT: names the node that a new client should use, which is this one unless a peer is less busy.
//!
//! Peers are ranked by their scores. The score of a third-party peer that reports no CPU load is a guess, so such a
//! peer is compared by its waiting jobs instead.

use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::Reply;
use mutirao_wire::third_party::PeerLoad;
use mutirao_wire::{Address, Body, MAX_HOPS, Redirect, Score};

use crate::load::LoadMonitor;
use crate::node::loopback::loopback_only_hint;
use crate::node::subjects::CallHandler;

/// A peer to which the client could be sent.
struct RedirectCandidate<'a> {
    score: Score,
    address: &'a Address,
    name: &'a str,
    /// The values that the peer has reported.
    load: PeerLoad,
}

impl CallHandler<'_> {
    /// Answers a REDIRECT request with the address that a new client should use.
    pub(in crate::node) fn on_redirect(&mut self, reply: &Reply, hops: u32) {
        let candidates = if hops < MAX_HOPS { self.redirect_candidates(reply.link) } else { Vec::new() };
        let redirect = match least_busy(&candidates) {
            Some(RedirectCandidate { address, name, .. }) => {
                let reason = match self.availability().is_retiring() {
                    true => format!("this master is {}", self.availability().state_name()),
                    false => format!("{name} is less busy"),
                };
                Redirect { task: "REDIRECT".to_owned(), target: (*address).clone(), hops: hops + 1, reason }
            }
            None => {
                let is_closed = |address: &_| !self.outbox.can_reach(reply.link, address);
                let reason = match self.availability().redirect_target(self.load, is_closed) {
                    Some(closed) => loopback_only_hint(&closed.presence.name),
                    None if self.load.is_hot() || self.load.report().saturated => {
                        "no neighbour is less busy".to_owned()
                    }
                    None => "this node is not busy".to_owned(),
                };
                let target = self.directory().address_on(reply.link);
                Redirect { task: "REDIRECT".to_owned(), target, hops, reason }
            }
        };
        self.outbox.reply(reply, Body::Redirect(Box::new(redirect)));
    }

    /// The peers that would serve the client on this link better than this node.
    fn redirect_candidates(&self, link: LinkId) -> Vec<RedirectCandidate<'_>> {
        let masters = self.availability().redirect_targets(self.load, |address| self.outbox.can_reach(link, address));
        let mut found = Vec::from_iter(masters.into_iter().map(|master| RedirectCandidate {
            score: master.score,
            address: master.address,
            name: &master.presence.name,
            load: PeerLoad::from_report(master.presence.load, &[]),
        }));
        // A secured master never picks a third-party peer, because anyone can run one and clients would send it their
        // tokens.
        if self.own.protected {
            return found;
        }
        let is_remote = self.outbox.host_for_remote(link).is_some();
        for peer in self.registry.third_party_targets() {
            let peer = RedirectCandidate { score: peer.score, address: peer.address, name: peer.name, load: peer.load };
            // There is no way to know whether a peer with a loopback address also listens on the network, so never send
            // a remote client there.
            let is_reachable = !is_remote || !peer.address.is_loopback();
            if is_reachable && (self.availability().is_retiring() || is_less_busy(&peer, self.load)) {
                found.push(peer);
            }
        }
        found
    }
}

/// Whether a peer that is not known to be saturated is less busy than this node. Only values that it has reported can
/// outweigh a queue that is no shorter than this node's.
fn is_less_busy(peer: &RedirectCandidate<'_>, own: &LoadMonitor) -> bool {
    let PeerLoad { cpu, pending, saturated, .. } = peer.load;
    let has_no_shorter_queue = pending.is_some_and(|pending| pending > 0 && pending >= own.report().pending);
    match (cpu, saturated) {
        (None, _) if has_no_shorter_queue => false,
        (Some(_), None) if has_no_shorter_queue => own.is_hotter_than(peer.score),
        _ => own.should_redirect_to(peer.score),
    }
}

/// The candidate with the best score among those that report their CPU load, unless one of the others has the shortest
/// queue of all. If both queues are equal, or the former's is unknown, the score decides.
fn least_busy<'c, 'a>(candidates: &'c [RedirectCandidate<'a>]) -> Option<&'c RedirectCandidate<'a>> {
    let rank = |peer: &&RedirectCandidate<'a>| (peer.score, peer.address);
    let shortest = candidates.iter().filter_map(|peer| peer.load.pending).min();
    let by_cpu = candidates.iter().filter(|peer| peer.load.cpu.is_some()).min_by_key(rank);
    let by_queue = candidates.iter().filter(|peer| peer.load.cpu.is_none() && peer.load.pending == shortest);
    let by_queue = by_queue.min_by_key(rank);
    match (by_cpu, by_queue) {
        (Some(by_cpu), Some(by_queue)) if by_cpu.load.pending > shortest => Some(by_queue),
        _ => by_cpu.into_iter().chain(by_queue).min_by_key(rank),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mutirao_state_machine::{LoadConfig, LoadSample};
    use mutirao_wire::Permille;
    use mutirao_wire::time::Time;

    use super::*;

    /// A peer's CPU load in percent and its waiting jobs, as far as it reports them.
    type Reported = (Option<u64>, Option<u64>);

    fn candidate(address: &Address, (cpu, pending): Reported, saturated: Option<bool>) -> RedirectCandidate<'_> {
        let cpu = cpu.map(|percent| Permille::new(percent * 10));
        let load = PeerLoad { cpu, pending, saturated, ..PeerLoad::default() };
        RedirectCandidate { score: Score::of(load.report().cpu, Duration::ZERO), address, name: "", load }
    }

    #[test]
    fn a_missing_value_never_makes_a_longer_queue_less_busy() {
        let address = "h:1".parse().unwrap();
        let config = LoadConfig { capacity: 1, release: 1, hold: Duration::ZERO, ..LoadConfig::default() };
        let mut saturated = LoadMonitor::new(config.clone());
        saturated.record_queue(2, 0, 0, Time::ZERO);
        let mut hot = LoadMonitor::new(config);
        hot.sample(LoadSample { cpu: Permille::new(950), memory: Permille::new(0) });
        for (reported, flag, expected) in [
            ((None, Some(5000)), None, [false, false]),
            ((None, Some(5000)), Some(false), [false, false]),
            ((None, Some(2)), None, [false, false]),
            ((None, Some(1)), None, [true, false]),
            ((None, Some(0)), None, [true, true]),
            ((None, None), Some(false), [true, true]),
            ((Some(10), Some(5000)), None, [false, true]),
            ((Some(10), Some(5000)), Some(false), [true, true]),
            ((Some(99), None), None, [true, false]),
        ] {
            let peer = candidate(&address, reported, flag);
            assert_eq!([&saturated, &hot].map(|own| is_less_busy(&peer, own)), expected, "{reported:?} {flag:?}");
        }
    }

    #[test]
    fn peers_without_a_cpu_load_are_ranked_by_their_queues_and_others_by_their_scores() {
        let addresses: Vec<Address> = (1..=3).map(|port| format!("h:{port}").parse().unwrap()).collect();
        let best = |all: &[Reported]| {
            let all = Vec::from_iter(addresses.iter().zip(all).map(|(at, reported)| candidate(at, *reported, None)));
            least_busy(&all).map(|peer| peer.address.port)
        };
        assert_eq!(best(&[]), None);
        assert_eq!(best(&[(Some(80), Some(0)), (Some(10), Some(50))]), Some(2));
        assert_eq!(best(&[(None, Some(9)), (None, Some(3))]), Some(2));
        assert_eq!(best(&[(None, Some(9)), (Some(80), Some(0))]), Some(2));
        assert_eq!(best(&[(Some(10), Some(50)), (None, Some(0))]), Some(2));
        assert_eq!(best(&[(None, Some(0)), (Some(10), Some(0))]), Some(2));
        assert_eq!(best(&[(None, None), (None, Some(3))]), Some(2));
        assert_eq!(best(&[(None, None)]), Some(1));
        assert_eq!(best(&[(None, Some(1)), (Some(10), Some(50)), (Some(80), Some(0))]), Some(2));
    }
}
