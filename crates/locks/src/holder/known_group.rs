//! Checks that a master's address that was discovered from a member list still belongs to the same consensus group.
//!
//! A master of another cluster may have taken over a dead member's address, and would grant the same lease a second
//! time.

use mutirao_wire::{Address, GroupId, MembersAnswer, ServerId};

/// The consensus group, according to its latest member list.
#[derive(Debug)]
pub(super) struct KnownGroup {
    /// The masters that the user has named, which are always trusted.
    named: Vec<Address>,
    group_id: Option<GroupId>,
    /// The members' server ids. They identify the group after a recovery, which changes the group id but not the server
    /// ids.
    members: Vec<ServerId>,
}

impl KnownGroup {
    pub(super) fn new(named: Vec<Address>) -> KnownGroup {
        KnownGroup { named, group_id: None, members: Vec::new() }
    }

    /// Whether the member list of the node at this address must be verified before it is sent a request.
    pub(super) fn must_check(&self, node: &Address) -> bool {
        !self.named.contains(node)
    }

    /// Updates the group from a node's member list. Returns `false` and changes nothing if the node belongs to another
    /// group.
    pub(super) fn accept(&mut self, node: &Address, answer: &MembersAnswer) -> bool {
        let is_same_group =
            self.group_id.as_ref() == Some(&answer.group_id) || self.members.contains(&answer.server_id);
        if self.must_check(node) && !is_same_group {
            return false;
        }
        self.group_id = Some(answer.group_id.clone());
        self.members = answer.members.iter().map(|(member, _)| member.server_id.clone()).collect();
        true
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::{Member, RaftId, Status, Votes};

    use super::*;

    fn list(sender: &str, group_id: &str) -> MembersAnswer {
        let member = Member {
            raft_id: RaftId(2),
            server_id: ServerId::new("second").unwrap(),
            name: "second".to_owned(),
            address: "b:2".parse().unwrap(),
            status: Status::Alive,
        };
        MembersAnswer {
            server_id: ServerId::new(sender).unwrap(),
            group: "default".to_owned(),
            group_id: GroupId::new(group_id).unwrap(),
            index: 1,
            members: vec![(member, Votes::Voter)],
            more: false,
        }
    }

    #[test]
    fn a_learnt_address_counts_only_while_it_leads_to_the_same_group_or_member() {
        let named: Address = "a:1".parse().unwrap();
        let learnt: Address = "b:2".parse().unwrap();
        let mut fellows = KnownGroup::new(vec![named.clone()]);
        assert!(fellows.accept(&named, &list("first", "00000000-aaaa")));
        assert!(!fellows.accept(&learnt, &list("stranger", "00000000-bbbb")));
        assert!(fellows.accept(&learnt, &list("fresh", "00000000-aaaa")));
        assert!(fellows.accept(&learnt, &list("second", "00000000-cccc")), "it was recovered");
    }
}
