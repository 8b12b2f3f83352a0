//! Tells whether an address that was learnt from a list of members still leads to that group.
//!
//! A master of another cluster may have got the address of a dead member, and would grant the same lease a second time.

use mutirao_wire::{Address, GroupId, MembersAnswer, ServerId};

/// The group, as its latest list of members has shown it.
#[derive(Debug)]
pub(super) struct Fellows {
    /// The masters that the user has named. They are always believed.
    named: Vec<Address>,
    group_id: Option<GroupId>,
    /// A member that was recovered has a new group id, but keeps its own.
    members: Vec<ServerId>,
}

impl Fellows {
    pub(super) fn new(named: Vec<Address>) -> Fellows {
        Fellows { named, group_id: None, members: Vec::new() }
    }

    /// Whether the node at this address must show its list of members before it gets a request.
    pub(super) fn must_check(&self, node: &Address) -> bool {
        !self.named.contains(node)
    }

    /// Takes the list of the node at this address. Returns `false`, and learns nothing, if it is of another group.
    pub(super) fn accept(&mut self, node: &Address, answer: &MembersAnswer) -> bool {
        let is_fellow = self.group_id.as_ref() == Some(&answer.group_id) || self.members.contains(&answer.server_id);
        if self.must_check(node) && !is_fellow {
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

    fn list(speaker: &str, group_id: &str) -> MembersAnswer {
        let member = Member {
            raft_id: RaftId(2),
            server_id: ServerId::new("second").unwrap(),
            name: "second".to_owned(),
            address: "b:2".parse().unwrap(),
            status: Status::Alive,
        };
        MembersAnswer {
            server_id: ServerId::new(speaker).unwrap(),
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
        let mut fellows = Fellows::new(vec![named.clone()]);
        assert!(fellows.accept(&named, &list("first", "00000000-aaaa")));
        assert!(!fellows.accept(&learnt, &list("stranger", "00000000-bbbb")));
        assert!(fellows.accept(&learnt, &list("fresh", "00000000-aaaa")));
        assert!(fellows.accept(&learnt, &list("second", "00000000-cccc")), "it was recovered");
    }
}
