//! `mutirao down --leave`: notifies the lab, stops the nodes, and moves their data aside.

use std::time::Duration;

use clap::Args;
use mutirao_cli_support::{CliResult, ProgramName, credentials};
use mutirao_client::batches::{BatchSummary, Thoroughness};
use mutirao_client::question::{CONSENSUS_TIMEOUT, question};
use mutirao_lab::admission::AdmissionRequest;
use mutirao_lab::home::LabHome;
use mutirao_lab::roster::{LabRoster, MemberRole};
use mutirao_lab::{CredentialError, LabResult, clones, renewal};
use mutirao_os::PROGRAM;
use mutirao_supervisor::change::MachineChange;
use mutirao_supervisor::machine::MachineConfig;
use mutirao_wire::{BatchName, Body, JobsAnswer, MembersAction, MembersDone};

use super::refusal;
use crate::cli::credentials::CredentialArgs;

/// Options of `mutirao down`.
#[derive(Args, Debug)]
pub(crate) struct LeaveArgs {
    /// Also remove this machine from its lab; it can then start or join another
    #[arg(long)]
    pub(crate) leave: bool,

    /// Leave even if the lab still needs this master
    #[arg(long, requires = "leave")]
    force: bool,
}

pub(crate) fn run(args: &LeaveArgs) -> CliResult<String> {
    let mut change = MachineChange::begin()?;
    let home = &change.home.clone();
    let role = change.after.role;
    if !change.after.exists() {
        mutirao_supervisor::other_hosts::reject_if_on_other_node(home, "down --leave").map_err(refusal)?;
        return Ok("this machine is not in a lab".to_owned());
    }
    // A machine cloned from a disk image must not end the membership of the original machine.
    let is_member = role != MemberRole::Master || clones::original_master(home)?.is_none();
    if role != MemberRole::Master {
        change.check_clone()?;
    } else if is_member && let Err(error) = retire_master(home, &change.after, args.force) {
        if !args.force {
            Err(format!("{error}. Nothing was changed; --force leaves anyway"))?;
        }
        eprintln!("warning: {error}");
    }
    let unfetched = if role == MemberRole::Master { unfetched_batches(home, &change.after) } else { Some(Vec::new()) };
    let name = change.after.name.clone();
    mutirao_supervisor::shut_down(home, change.after.clone())?;
    let program = ProgramName::invocation();
    if role != MemberRole::Master && clones::may_be_shared(home) {
        eprintln!(
            "note: {name} stays a member, because this machine may be a clone of it; if it is not a clone, type \
             `{program} admin revoke {name}` on a master"
        );
    } else if is_member && let Err(error) = renewal::leave(home, role) {
        eprintln!(
            "warning: could not tell the lab that this machine left ({error}); type `{program} admin revoke {name}` \
             on a master"
        );
    }
    // Also remove the seed from which keys are derived. Otherwise, rejoining with the same multi-use invitation would
    // derive the key that was just revoked.
    ["seed", "token", "client.token"].into_iter().for_each(|file| home.remove(file));
    let data = change.after.data_dir(home, role);
    let mut kept = home.move_aside()?;
    let place = if data.exists() { format!("in {}", data.display()) } else { "there".to_owned() };
    kept += &match unfetched {
        None => format!("Any files of jobs that nobody has fetched remain {place}.\n"),
        Some(batches) if !batches.is_empty() => {
            let names = Vec::from_iter(batches.iter().map(BatchName::as_str)).join(", ");
            format!("The unfetched files of these batches remain {place}: {names}.\n")
        }
        Some(_) if data.exists() => format!("The data of its {} remains {place}.\n", role.as_str()),
        Some(_) => String::new(),
    };
    home.save(&change.after.without_lab())?;
    Ok(format!("Left the lab. {kept}`{program} up` starts a new lab, and `{program} join` joins one."))
}

/// The batches that have unfetched files at this machine's master. `None` if it cannot be asked.
fn unfetched_batches(home: &LabHome, machine: &MachineConfig) -> Option<Vec<BatchName>> {
    if !home.is_running("master") {
        return None;
    }
    CredentialArgs::stored_for(machine.local_address()).load().ok()?;
    let connection = credentials::connection(&machine.local_address(), CONSENSUS_TIMEOUT);
    let mut summary = BatchSummary::fetch(&connection, None).ok()?;
    summary.answers.retain(|answer| answer.address == *connection.address());
    Some(summary.batches_with_unfetched_files(Thoroughness::Quick))
}

/// Removes this master from its consensus group, so that the others keep their quorum. Fails if the lab still depends
/// on it.
fn retire_master(home: &LabHome, machine: &MachineConfig, force: bool) -> LabResult<()> {
    if renewal::renew(home, MemberRole::Master, &AdmissionRequest::default()) == Err(CredentialError::Revoked) {
        return Ok(());
    }
    let roster: LabRoster = home.load()?;
    let is_last = roster.masters().len() == 1;
    if is_last
        && let Some((name, _)) =
            roster.names().find(|(_, role)| matches!(role, MemberRole::Worker | MemberRole::Client | MemberRole::User))
    {
        Err(format!(
            "this is the only master of {name}, which is still a member of the lab; first revoke that \
             member, or add another master with `{PROGRAM} invite --master`"
        ))?;
    }
    if !home.is_running("master") {
        if !is_last {
            Err(format!(
                "this master must be running to leave, or the others may lose their majority; type `{PROGRAM} up` first"
            ))?;
        }
        return Ok(());
    }
    CredentialArgs::stored_for(machine.local_address()).load()?;
    let mut connection = credentials::connection(&machine.local_address(), CONSENSUS_TIMEOUT);
    let counts = question::<JobsAnswer>(&mut connection, Body::Jobs(Box::default()), Duration::ZERO)?.1.counts;
    if counts.delayed + counts.queued + counts.running > 0 && !force {
        Err(format!(
            "this master has unfinished jobs, which `{PROGRAM} job ls --local` lists; wait for them or cancel them"
        ))?;
    }
    if !is_last {
        question::<MembersDone>(&mut connection, Body::Members(Box::new(MembersAction::Leave)), CONSENSUS_TIMEOUT)?;
    }
    Ok(())
}
