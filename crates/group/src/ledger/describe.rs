//! Describes ledger entries for users, in one sentence each.

use std::time::Duration;

use mutirao_wire::time::Seconds;
use mutirao_wire::{Command, LedgerEntry, LedgerItem, MAX_QUOTE, RaftId, SettingName, VoterChange, quote};

use super::state::Ledger;

/// Describes an entry. `ledger` provides the names of members; unknown ones appear as numbers.
///
/// The text does not say whether the entry had an effect, because that depends on the ledger to which it was applied.
pub(crate) fn describe(entry: &LedgerEntry, ledger: &Ledger) -> String {
    match &entry.what {
        LedgerItem::Empty => format!("term {} begins", entry.term),
        LedgerItem::Change(change) => describe_change(change),
        LedgerItem::Command(command) => describe_command(command, entry.index, ledger),
    }
}

fn describe_change(change: &VoterChange) -> String {
    let parts = [
        (&change.add_voters, "becomes a voter", "become voters"),
        (&change.add_learners, "becomes a learner", "become learners"),
        (&change.remove, "leaves", "leave"),
    ];
    let parts = parts.into_iter().filter(|(ids, ..)| !ids.is_empty()).map(|(ids, one, more)| match ids.as_slice() {
        [id] => format!("member {id} {one}"),
        ids => format!("members {} {more}", join_ids(ids)),
    });
    let parts: Vec<String> = parts.collect();
    // The entry that ends a joint configuration change names no members.
    if parts.is_empty() { "the change of voters is complete".to_owned() } else { parts.join("; ") }
}

/// Formats numbers as `1, 2 and 3`.
fn join_ids(ids: &[RaftId]) -> String {
    let words: Vec<String> = ids.iter().map(RaftId::to_string).collect();
    match words.split_last() {
        Some((last, rest)) if !rest.is_empty() => format!("{} and {last}", rest.join(", ")),
        _ => words.concat(),
    }
}

fn describe_command(command: &Command, index: u64, ledger: &Ledger) -> String {
    let short = |text: &str| quote(text, MAX_QUOTE);
    let member = |id: RaftId| match ledger.member(id) {
        Some(member) => format!("member {id} `{}`", short(&member.name)),
        None => format!("member {id}"),
    };
    let server = |id: &mutirao_wire::ServerId| match ledger.member_by_server(id) {
        Some((_, member)) => format!("`{}`", short(&member.name)),
        None => format!("`{}`", short(id.tag())),
    };
    match command {
        Command::Found { group_id, group, member } => {
            let name = short(&member.name);
            let address = &member.address;
            format!("the group `{}` is founded as {} by `{name}` at {address}", short(group), group_id.short())
        }
        Command::Admit(new) => {
            let name = short(&new.name);
            let address = &new.address;
            match ledger.member_by_state(&new.state_id) {
                Some((id, _)) => format!("member {id} `{name}` at {address} is admitted"),
                None => format!("`{name}` at {address} is admitted"),
            }
        }
        Command::Move { raft_id, name, address } => format!("member {raft_id} is `{}` at {address} now", short(name)),
        Command::Remove { raft_id, reason } => format!("{} is removed: {}", member(*raft_id), short(reason)),
        Command::Settle { raft_ids } => match raft_ids.as_slice() {
            [id] => format!("the removal of member {id} from the group is complete"),
            ids => format!("the removal of members {} from the group is complete", join_ids(ids)),
        },
        // The value may contain secrets.
        Command::Set { name, .. } if super::is_reserved(name) => format!("the app record `{}` is changed", short(name)),
        Command::Set { name, value } if value.as_str() == "null" => {
            format!("{} is no longer set for the group", short(name))
        }
        Command::Set { name, value } => match SettingName::parse(name) {
            Some(setting) => format!("{name} is {} {} everywhere", short(value.as_str()), setting.unit()),
            None => format!("{} is {} everywhere", short(name), short(value.as_str())),
        },
        Command::Acquire { name, holder, ttl, ahead } => {
            let name = short(name);
            let holder = short(holder);
            let term = format_seconds(*ttl);
            match ledger.lease(&name).filter(|lease| lease.holder.as_deref() == Some(holder.as_str())) {
                Some(lease) if lease.fence == index => {
                    format!(
                        "lease `{name}` is granted to `{holder}` with fencing token {} for {term}",
                        index.saturating_add(*ahead)
                    )
                }
                Some(lease) if lease.fence < index => {
                    let fence = lease.fence.saturating_add(ledger.fence_offset_of(&name));
                    format!("lease `{name}` is extended for `{holder}` with fencing token {fence} for {term}")
                }
                _ => format!("`{holder}` asks for the lease `{name}` for {term}"),
            }
        }
        Command::Release { name, fence } => format!("lease `{}` (fencing token {fence}) is released", short(name)),
        Command::Expire { name, fence } => {
            format!("lease `{}` expires unless it was renewed after log entry {fence}", short(name))
        }
        Command::Tick { name, fence, tick, back } => {
            let back = if *back { ", although a machine with a wrong clock claimed a later one" } else { "" };
            format!(
                "the run of schedule `{}` due at Unix time {tick} is claimed (fencing token {fence}){back}",
                short(name)
            )
        }
        Command::Adopt { workers } => {
            let one = |it: &mutirao_wire::Adoption| {
                let worker = it.worker.tag();
                let owner = server(&it.owner);
                let from = server(&it.from);
                format!("{owner} adopts the worker {worker} of {from}, generation {}", it.generation)
            };
            match workers.as_slice() {
                [it] => one(it),
                [it, rest @ ..] => format!("{}; and {} more", one(it), rest.len()),
                [] => "no workers are adopted".to_owned(),
            }
        }
        Command::Lend(loan) => {
            let owner = server(&loan.owner);
            let borrower = server(&loan.borrower);
            let worker = loan.worker.tag();
            let term = format_seconds(loan.lease);
            format!("{owner} lends the worker {worker} to {borrower} for {term}, epoch {}", loan.epoch)
        }
        Command::End { loan_id, reason } => format!("loan {loan_id} has ended: {}", short(reason)),
        Command::Recover { group_id, raft_id } => {
            format!(
                "{} was recovered: it continues without the other masters, as the new group {}",
                member(*raft_id),
                group_id.short()
            )
        }
    }
}

/// Formats a duration in seconds, with a decimal only if needed.
fn format_seconds(duration: Duration) -> String {
    if duration.subsec_millis() == 0 { format!("{} s", duration.as_secs()) } else { format!("{} s", Seconds(duration)) }
}
