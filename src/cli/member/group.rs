//! `mutirao member leave`, `rm`, `lead`, `join` and `recover`: change the members and the leader of a group. Also
//! describes a group for other commands.

use clap::{Args, Subcommand};

use mutirao_client::question::elect;
use mutirao_os::PROGRAM;
use mutirao_wire::text::{one_line, printable};
use mutirao_wire::{Address, Body, ElectAnswer, GroupId, Member, MembersAction, MembersDone, ServerId, Status};
use serde_json::json;

use crate::cli::exit;
use crate::cli::node_args::{NodeArgs, RequestArgs};
use crate::cli::output::command_output::{CommandOutput, OutputStyle};

/// Options of `mutirao member leave` and `mutirao member recover`.
#[derive(Args, Debug)]
pub(crate) struct NodeGroupArgs {
    #[command(flatten)]
    node: NodeArgs,

    /// Print the raw JSON response
    #[arg(long)]
    json: bool,
}

impl NodeGroupArgs {
    fn request(&self) -> RequestArgs {
        RequestArgs { to: self.node.to().only_first(), json: self.json }
    }
}

/// The commands about the members of a group.
#[derive(Debug, Subcommand)]
pub(crate) enum GroupCommand {
    /// Make a master leave its group
    Leave(NodeGroupArgs),
    /// Remove a master from its group
    #[command(name = "rm")]
    Remove {
        /// Id or name of the member to remove
        #[arg(value_name = "MEMBER", value_parser = parse_member)]
        member: ServerId,

        /// Remove the member even if it is ALIVE
        #[arg(long)]
        force: bool,

        #[command(flatten)]
        request: RequestArgs,
    },
    /// Transfer the leadership to another member
    Lead {
        /// Id or name of the new leader
        #[arg(value_name = "MEMBER", value_parser = parse_member)]
        member: ServerId,

        #[command(flatten)]
        request: RequestArgs,
    },
    /// Make a master leave its group and join another one
    Join {
        /// Address of any member of the group to join
        #[arg(value_name = "HOST:PORT", value_parser = Address::parse_user_input)]
        target: Address,

        #[command(flatten)]
        request: RequestArgs,
    },
    /// Last resort: continue with one master after losing quorum for good
    Recover {
        /// Id of the group to recover; run without this option to see it
        #[arg(long, value_name = "GROUP_ID", value_parser = parse_group_id)]
        confirm: Option<GroupId>,

        #[command(flatten)]
        args: NodeGroupArgs,
    },
}

/// Changes the group. Without `--confirm`, `mutirao member recover` only explains the consequences.
pub(crate) fn run(command: GroupCommand) -> u8 {
    let (request, action) = match command {
        GroupCommand::Leave(args) => (args.request(), MembersAction::Leave),
        GroupCommand::Remove { member, force, request } => {
            (request, MembersAction::Remove { server_id: member, force })
        }
        GroupCommand::Lead { member, request } => (request, MembersAction::Lead { server_id: member }),
        GroupCommand::Join { target, request } => {
            (RequestArgs { to: request.to.only_first(), ..request }, MembersAction::Join { target })
        }
        GroupCommand::Recover { confirm: Some(confirm), args } => (args.request(), MembersAction::Recover { confirm }),
        GroupCommand::Recover { confirm: None, args } => {
            let to = args.node.to().only_first();
            let shown = CommandOutput::answer(elect(&mut to.open()), OutputStyle::for_stdout(false), |it| {
                recovery_warning(&it, &to.to)
            });
            if !args.json || shown.out.is_empty() {
                return shown.print();
            }
            return CommandOutput::line(json!({"DETAIL": shown.out}).to_string(), shown.code).print();
        }
    };
    request.ask_group(Body::Members(Box::new(action)), |done: MembersDone| one_line(&done.detail))
}

fn parse_member(text: &str) -> Result<ServerId, String> {
    ServerId::new(text)
        .ok_or_else(|| format!("expected the id or the name of a member, as `{PROGRAM} member ls` shows it"))
}

fn parse_group_id(text: &str) -> Result<GroupId, &'static str> {
    GroupId::new(text).ok_or("expected the id of a group, a uuid")
}

/// Explains the consequences of a recovery and how to confirm it.
fn recovery_warning(answer: &ElectAnswer, at: &Address) -> CommandOutput {
    let Some(group_id) = &answer.group_id else {
        return CommandOutput::error("this node has no group to recover: it is not a member of any group of masters");
    };
    if answer.quorum {
        return CommandOutput::error("a majority of this group can be reached, so there is nothing to recover");
    }
    let missing: Vec<&str> =
        answer.voters.iter().filter(|it| it.status != Status::Alive).map(|it| it.name.as_str()).collect();
    let text = format!(
        "Group {group_id} has lost its majority. Missing: {}.\n\
         \n\
         Recovery is the last resort. This node continues alone, with a new group id and its own copy of the cluster state:\n\
         - Decisions that had not reached this node are lost, including locks and settings.\n\
         - The missing members must not return with their old state. Start them once with --fresh and a --peer for this node.\n\
         - If another member is recovered as well, there are two groups, and both grant the same locks.\n\
         If any of the missing members can be started again, do that instead.\n\
         \n\
         To continue: {PROGRAM} member recover --to {at} --confirm {group_id}",
        if missing.is_empty() { "no known member".to_owned() } else { missing.join(", ") },
    );
    CommandOutput::line(printable(&text), exit::FAILURE)
}

/// One sentence about the leader of the group.
pub(crate) fn leader_line(answer: &ElectAnswer) -> String {
    let name = one_line(&answer.group);
    let Some(id) = &answer.group_id else { return format!("no group `{name}` yet") };
    let id = id.short();
    let term = answer.term;
    let spare = answer.spare;
    match &answer.leader {
        Some(leader) => format!("group `{name}` {id}: {} leads at term {term}, {spare} spare", one_line(&leader.name)),
        None => format!("group `{name}` {id}: no leader at term {term}"),
    }
}

/// The lines that describe the group's leader and any problems.
pub(crate) fn status_lines(answer: &ElectAnswer) -> Vec<String> {
    let mut lines = vec![leader_line(answer)];
    lines.extend(answer.reason.as_deref().map(one_line));
    let waiting: Vec<String> = answer.learners.iter().map(|member| one_line(&member.name)).collect();
    if answer.leader.is_some() && answer.spare == 0 && !waiting.is_empty() {
        lines.push(format!("no failover yet: {} cannot vote yet", waiting.join(", ")));
    }
    lines
}

/// Each master of the group with its role: leader, voter or learner.
pub(crate) fn roles(answer: &ElectAnswer) -> impl Iterator<Item = (&Member, &'static str)> {
    let role = |member: &Member, votes: bool| match (&answer.leader, votes) {
        (Some(leader), _) if leader.raft_id == member.raft_id => "leads",
        (_, true) => "votes",
        (_, false) => "learns",
    };
    let voters = answer.voters.iter().map(|member| (member, true));
    let all = voters.chain(answer.learners.iter().map(|member| (member, false)));
    all.map(move |(member, votes)| (member, role(member, votes)))
}

#[cfg(test)]
mod tests {
    use mutirao_wire::{GroupRole, RaftId};

    use super::*;

    fn member(nth: u64, status: Status) -> Member {
        Member {
            raft_id: RaftId(nth),
            server_id: ServerId::new(format!("00000000-{nth}")).unwrap(),
            name: format!("m{nth}"),
            address: format!("127.0.0.1:910{nth}").parse().unwrap(),
            status,
        }
    }

    fn answer(leader: Option<u64>, statuses: &[Status]) -> ElectAnswer {
        let voters: Vec<Member> = (1..).zip(statuses).map(|(nth, status)| member(nth, *status)).collect();
        ElectAnswer {
            server_id: ServerId::new("00000000-1").unwrap(),
            group: "default".to_owned(),
            group_id: GroupId::new("3fa9c1d2-aaaa"),
            raft_id: Some(RaftId(1)),
            state: GroupRole::Follower,
            term: 3,
            leader: leader.and_then(|leader| voters.iter().find(|it| it.raft_id == RaftId(leader)).cloned()),
            quorum: leader.is_some(),
            spare: 1,
            voters,
            learners: vec![member(9, Status::Alive)],
            reason: leader.is_none().then(|| "2 of 3 voters are missing".to_owned()),
            non_voters: Vec::new(),
        }
    }

    #[test]
    fn the_status_says_who_leads_and_who_is_missing() {
        let sound = answer(Some(2), &[Status::Alive, Status::Alive, Status::Timeout]);
        assert_eq!(status_lines(&sound), ["group `default` 3fa9c1d2: m2 leads at term 3, 1 spare"]);
        assert_eq!(Vec::from_iter(roles(&sound).map(|(_, role)| role)), ["votes", "leads", "votes", "learns"]);
        let young = ElectAnswer { spare: 0, ..answer(Some(1), &[Status::Alive]) };
        assert_eq!(status_lines(&young)[1..], ["no failover yet: m9 cannot vote yet"]);
        let lost = answer(None, &[Status::Alive, Status::Timeout, Status::Timeout]);
        assert_eq!(status_lines(&lost), ["group `default` 3fa9c1d2: no leader at term 3", "2 of 3 voters are missing"]);
    }

    #[test]
    fn recovery_needs_the_id_of_the_abandoned_group() {
        let at = "127.0.0.1:9101".parse().unwrap();
        let shown = recovery_warning(&answer(None, &[Status::Alive, Status::Timeout, Status::Timeout]), &at);
        assert_eq!(shown.code, exit::FAILURE);
        assert!(shown.out.contains("Missing: m2, m3."), "{}", shown.out);
        assert!(shown.out.contains("node member recover --to 127.0.0.1:9101 --confirm 3fa9c1d2-aaaa"), "{}", shown.out);
        let sound = recovery_warning(&answer(Some(1), &[Status::Alive]), &at);
        assert!(sound.out.is_empty() && sound.err.contains("there is nothing to recover"), "{sound:?}");
    }
}
