//! Whether the latest answers of the nodes satisfy a property. A violation is the sentence that describes it.
//!
//! Only the live nodes on the majority's side are judged. A minority may elect a leader, wait, or keep the old one.

use std::collections::BTreeMap;
use std::time::Duration;

use super::super::probe::{AnswerContent, ElectionView, ProbeAnswer, ProbedTask};
use super::super::schedule::Conditions;
use super::super::{Node, Text};

/// The faults in force, and the latest answer of each node to each task since they have changed.
#[derive(Default)]
pub(super) struct ClusterView {
    pub(super) size: usize,
    pub(super) conditions: Conditions,
    pub(super) answers: BTreeMap<(ProbedTask, Node), ProbeAnswer>,
    /// Whether any follower has ever given a `LEADER_ADDRESS`. If so, one that gives none knows no leader.
    pub(super) followers_name_leader: bool,
}

impl ClusterView {
    fn majority(&self) -> impl Iterator<Item = Node> {
        Node::all(self.size).filter(|node| self.conditions.is_live(*node) && !self.conditions.cut_off.contains(node))
    }

    pub(super) fn content(&self, task: ProbedTask, node: Node) -> &AnswerContent {
        self.answers.get(&(task, node)).map_or(&AnswerContent::Missing, |answer| &answer.content)
    }

    /// When the oldest of the judged answers was asked for.
    pub(super) fn known_until(&self, task: ProbedTask) -> Option<Duration> {
        self.majority().map(|node| self.answers.get(&(task, node)).map(|answer| answer.asked_at)).min().flatten()
    }

    /// The answers of all live nodes in one line.
    pub(super) fn summary(&self, task: ProbedTask) -> String {
        let live = Node::all(self.size).filter(|node| self.conditions.is_live(*node));
        format!(
            "{task}: {}",
            Vec::from_iter(live.map(|node| format!("{node} {}", self.content(task, node)))).join(", ")
        )
    }

    pub(super) fn claims_to_lead(&self, node: Node) -> bool {
        matches!(self.content(ProbedTask::Elect, node), AnswerContent::Election(view) if view.leader == Some(node))
    }

    /// The violation by an answer that names no node.
    fn unanswered(&self, task: ProbedTask, node: Node) -> Text {
        match (self.content(task, node), task) {
            (AnswerContent::Rejected(line) | AnswerContent::Unusable(line), ProbedTask::Elect) => {
                Text::new("unusable-elect", &[&node, line])
            }
            (AnswerContent::Rejected(line) | AnswerContent::Unusable(line), ProbedTask::Redirect) => {
                Text::new("unusable-redirect", &[&node, line])
            }
            _ => Text::new("no-answer", &[&node, &task]),
        }
    }

    /// The live leader that the majority agrees on.
    pub(super) fn agreed_leader(&self) -> Result<Node, Text> {
        let view_of = |node| match self.content(ProbedTask::Elect, node) {
            AnswerContent::Election(view) => Ok((node, view)),
            _ => Err(self.unanswered(ProbedTask::Elect, node)),
        };
        let views: Vec<(Node, &ElectionView)> = self.majority().map(view_of).collect::<Result<_, _>>()?;
        let named = Vec::from_iter(views.iter().filter_map(|(node, view)| Some((*node, view.leader?))));
        for (node, leader) in &named {
            if self.conditions.killed.contains(leader) {
                return Err(Text::new("follows-dead", &[node, leader]));
            } else if self.conditions.paused == Some(*leader) {
                return Err(Text::new("follows-paused", &[node, leader]));
            } else if self.conditions.cut_off.contains(leader) {
                return Err(Text::new("follows-cut-off", &[node, leader]));
            }
        }
        let claimants = Vec::from_iter(self.majority().filter(|node| self.claims_to_lead(*node)));
        let leader = match (claimants.as_slice(), named.first()) {
            ([leader], _) => *leader,
            ([one, other, ..], _) => return Err(Text::new("two-leaders", &[one, other])),
            ([], Some((node, leader))) => return Err(Text::new("follows-follower", &[node, leader])),
            ([], None) => return Err(Text::new("no-leader", &[])),
        };
        for (node, view) in views {
            let is_follower = ["FOLLOWER", "LEARNER"].contains(&view.state.as_str());
            match view.leader {
                Some(other) if other != leader => return Err(Text::new("follows-follower", &[&node, &other])),
                None if self.followers_name_leader || !is_follower => {
                    return Err(Text::new("knows-no-leader", &[&node, &leader]));
                }
                _ => {}
            }
        }
        Ok(leader)
    }

    /// Follows the redirects from each node of the majority, until a node names itself.
    pub(super) fn check_redirects(&self) -> Result<(), Text> {
        for first in self.majority() {
            let mut path = vec![first];
            let mut node = first;
            // What a minority answers is not judged, and a client can reach it.
            while !self.conditions.cut_off.contains(&node) {
                let AnswerContent::Target(target) = *self.content(ProbedTask::Redirect, node) else {
                    return Err(self.unanswered(ProbedTask::Redirect, node));
                };
                if target == node {
                    break;
                } else if !self.conditions.is_live(target) {
                    return Err(Text::new("redirects-to-dead", &[&node, &target]));
                } else if path.contains(&target) {
                    let names = Vec::from_iter(path.iter().chain([&target]).map(Node::to_string));
                    return Err(Text::new(REDIRECT_LOOP, &[&names.join(" -> ")]));
                }
                path.push(target);
                node = target;
            }
        }
        Ok(())
    }
}

/// The key of the violation by redirects that lead in a circle.
pub(super) const REDIRECT_LOOP: &str = "redirect-loop";
