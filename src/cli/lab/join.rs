//! `mutirao join INVITATION`: redeems an invitation to join a lab, become its neighbour or join a circle.
//!
//! Options are checked before the invitation is redeemed. If anything fails later, the same command can be run again on
//! this machine, because its key is derived from the invitation and a stored random seed.

use std::io::{self, BufRead, BufReader};

use clap::Args;
use mutirao_auth::{fingerprint, nonce};
use mutirao_cli_support::{CliResult, ProgramName};
use mutirao_lab::admission::{AdmissionAnswer, AdmissionRequest};
use mutirao_lab::clones::{may_be_shared, record_origin};
use mutirao_lab::home::LabHome;
use mutirao_lab::invitation::Invitation;
use mutirao_lab::profile::MemberProfile;
use mutirao_lab::roster::{Inviter, LabRoster, MemberRole, RosterMember};
use mutirao_lab::{CredentialError, circles, neighbours, renewal};
use mutirao_os::PROGRAM;
use mutirao_process::sandbox::SandboxSupport;
use mutirao_supervisor::change::MachineChange;
use mutirao_supervisor::clones;
use mutirao_supervisor::machine::{MachineConfig, sandbox};
use mutirao_wire::text::TextDecoder;

use super::invite::{IPV6_HINT, grant_line};
use super::up::{UpArgs, apply_options, commit};
use super::{WHEN_JOBS_LEAVE, refusal};

/// Options of `mutirao join`.
#[derive(Args, Debug)]
pub(crate) struct JoinArgs {
    /// The invitation printed by `mutirao invite`; use - to read it from standard input
    #[arg(value_name = "HOST:PORT/CODE")]
    invitation: String,

    #[command(flatten)]
    up: UpArgs,
}

pub(crate) fn run(args: &JoinArgs) -> CliResult<String> {
    let first_line = || BufReader::new(TextDecoder::new(io::stdin())).lines().next().transpose();
    let text = if args.invitation == "-" { first_line()? } else { None };
    let text = text.as_deref().unwrap_or(&args.invitation).split_whitespace().last().unwrap_or_default();
    let invitation = text.trim_matches('\'').parse::<Invitation>().map_err(refusal)?;
    let mut change = MachineChange::begin()?;
    if !args.up.master.is_empty() {
        Err(refusal(
            "--master cannot be used with an invitation; to use another address, put it before the `/` of the \
             invitation",
        ))?;
    }
    change.check_clone()?;
    let own: MemberProfile = change.home.load()?;
    let message = match invitation.role {
        MemberRole::Neighbour => join_as_neighbour(&mut change, &args.up, &invitation, &own)?,
        _ => join_as_member(&mut change, &args.up, &invitation, &own)?,
    };
    commit(change, &args.up, &message)
}

/// Derives this machine's private key for an invitation.
fn key_for(home: &LabHome, invitation: &Invitation) -> CliResult<String> {
    if home.read("seed")?.is_empty() {
        home.write("seed", &(nonce() + &nonce()))?;
    }
    Ok(fingerprint((home.read("seed")? + &invitation.fingerprint + &invitation.secret).as_bytes()))
}

/// Presents the invitation to the master that issued it. `previous` is this machine's existing profile for the same
/// lab.
fn redeem(
    change: &MachineChange,
    invitation: &Invitation,
    previous: Option<&MemberProfile>,
) -> CliResult<(MemberProfile, AdmissionAnswer)> {
    let key = key_for(&change.home, invitation)?;
    let mut profile = MemberProfile { fingerprint: invitation.fingerprint.clone(), key, ..MemberProfile::default() };
    profile.masters.insert(String::new(), invitation.addresses());
    let addresses = if invitation.role == MemberRole::Master { change.after.addresses() } else { Vec::new() };
    let introduction = if invitation.role == MemberRole::Neighbour {
        neighbours::identity_request(&change.home)?
    } else {
        AdmissionRequest::default()
    };
    let request = AdmissionRequest {
        invitation: invitation.secret.clone(),
        name: change.after.display_name(),
        previous_key: previous.map(|profile| profile.key.clone()).filter(|key| !key.is_empty()),
        addresses: addresses.into_iter().map(|address| address.to_string()).collect(),
        accepts_connection: change.home.load::<LabRoster>()?.inbound_name(&invitation.fingerprint).is_some(),
        ..introduction
    };
    match profile.request(None, &request) {
        Ok(answer) => {
            profile.add_fallback(&answer.master, &invitation.address.to_string());
            Ok((profile, answer))
        }
        Err(CredentialError::Unreachable(why)) => Err(format!(
            "cannot reach the lab: {why}. Nothing was changed, and the invitation can be tried again. If this \
             machine reaches the master at another address, put that address before the `/` of the invitation. {}",
            PROGRAM.substitute(IPV6_HINT)
        ))?,
        Err(refusal) => Err(format!("{refusal}. Nothing was changed"))?,
    }
}

fn join_as_member(
    change: &mut MachineChange,
    args: &UpArgs,
    invitation: &Invitation,
    own: &MemberProfile,
) -> CliResult<String> {
    let role = invitation.role;
    let before = change.before.clone();
    let is_same_lab = own.fingerprint == invitation.fingerprint;
    let is_repeated = own.key == key_for(&change.home, invitation)?;
    let starts_fresh = before.exists() && (!is_same_lab || role < before.role);
    if before.is_up && !is_repeated && (starts_fresh || before.role == MemberRole::Master) {
        Err(format!(
            "this machine is already a {} of {}. To make it a {} instead, type `{PROGRAM} down --leave` and join \
             again. To keep both labs and lend to each other, use `{PROGRAM} invite --neighbour NAME`. The invitation \
             was not used",
            before.role.as_str(),
            if is_same_lab { "that lab" } else { "another lab" },
            role.as_str(),
        ))?;
    }
    if starts_fresh {
        change.after = before.without_lab();
        change.before = MachineConfig::default();
    }
    change.after.role = role;
    if role == MemberRole::Master {
        change.avoid_taken_port();
    }
    // Only enable forwarding by default for a new worker. A worker that rejoins keeps its previous setting.
    if role == MemberRole::Worker && (starts_fresh || !before.exists() || before.role < MemberRole::Worker) {
        change.after.worker.entry("forward".to_owned()).or_insert(vec!["true".to_owned()]);
    }
    apply_options(change, &args.given)?;
    let replaces_own = is_same_lab && !may_be_shared(&change.home);
    let (mut profile, answer) = redeem(change, invitation, replaces_own.then_some(own))?;
    let mut message = String::new();
    if !args.brief {
        message += &format!("Joined the lab {} as the {} {}.\n", answer.lab, role.as_str(), answer.name);
        message += &grant_line(role, answer.machine_user.is_none());
    }
    if starts_fresh || !is_same_lab && !own.key.is_empty() {
        message += &change.home.move_aside()?;
    }
    if role == MemberRole::User {
        message += "Your commands run in a sandbox, so send their files with --project. The lab's members can see your jobs.\n";
    }
    if role >= MemberRole::Worker && !change.after.uses_sandbox() {
        let unless = if sandbox().unavailable_reason().is_none() { ", unless you add --confine" } else { "" };
        message += &format!("The lab's users can run any command here as your account{unless}.\n");
    }
    if role == MemberRole::Worker && change.after.worker.get("forward").is_some_and(|values| *values == ["true"]) {
        message += "The worker opens a port to forward large inputs within the lab, unless you add --forward=false.\n";
    }
    change.after.up_options.remove("name");
    change.after.name.clone_from(&answer.name);
    change.after.machine_user.clone_from(&answer.machine_user);
    change.after.inviter.clone_from(&answer.master);
    let lock = change.home.lock_for_edit()?;
    renewal::store(&change.home, role, &mut profile, answer)?;
    drop(lock);
    // Discover routes to the other masters. If that fails, the machine just uses the master that invited it.
    let _: Result<(), _> = renewal::renew(&change.home, role, &AdmissionRequest::default());
    if !is_repeated {
        record_origin(&change.home)?;
        // Discard the worker id, because clones of this disk may share it. With a multi-use invitation, they may even
        // share the key.
        clones::forget_worker_id(&change.home, &change.after)?;
        if role == MemberRole::Worker && !before.is_up {
            clones::check(&change.home, &mut change.after)?;
        }
    }
    Ok(message)
}

fn join_as_neighbour(
    change: &mut MachineChange,
    args: &UpArgs,
    invitation: &Invitation,
    own: &MemberProfile,
) -> CliResult<String> {
    if own.fingerprint == invitation.fingerprint {
        Err(format!(
            "this invitation is for another lab to use, but this machine belongs to the lab that created it. It \
             was not used. To become a neighbour instead, type `{PROGRAM} down --leave` and join again"
        ))?;
    }
    if change.after.role != MemberRole::Master {
        Err(format!(
            "this invitation connects two labs, so type it on a master of yours. It was not used. To lend only \
             this machine, type `{PROGRAM} down --leave` and join again"
        ))?;
    }
    change.avoid_taken_port();
    apply_options(change, &args.given)?;
    let theirs = change.home.neighbour_dir(&invitation.fingerprint);
    let (mut profile, answer) = redeem(change, invitation, Some(&theirs.load()?))?;
    change.create_lab_if_new()?;
    if let Some(offered) = &answer.circle {
        change.renew_own_credentials()?;
        return Ok(super::circles::join_message(&circles::join(&change.home, profile, &invitation.secret, offered)?));
    }
    let _lock = change.home.lock_for_edit()?;
    let mut roster: LabRoster = change.home.load()?;
    let lab = &invitation.fingerprint;
    roster.end_circle_pairing(lab);
    let known = roster.outbound_name(lab).or(roster.inbound_name(lab)).map(str::to_owned);
    let has_same_name = |member: &RosterMember| member.is_unknown_lab() && !member.revoked && member.name == answer.lab;
    if known.is_none() && roster.members.values().any(has_same_name) {
        Err(neighbours::already_neighbours_message(&answer.lab))?;
    }
    roster.unpair(lab);
    let version = roster.inviters.get(lab).map_or(0, |earlier| earlier.version + 1);
    let name = known.unwrap_or_else(|| roster.unused_name(&answer.lab));
    let sandbox_note = match sandbox() {
        SandboxSupport::Complete | SandboxSupport::WithoutNamespaces(_) => "Its commands run here only in a sandbox.",
        SandboxSupport::Broken(_) => "Its commands do not run here, because the sandbox does not work.",
        SandboxSupport::Unsupported(_) => {
            "Its commands run here only with --lend-unconfined, because this system cannot sandbox them."
        }
    };
    let program = ProgramName::invocation();
    let message = format!(
        "The lab {name} is now a neighbour, and knows you as {}. You lend to each other.\n{sandbox_note} `{program} \
         loan pause` frees this machine, and `{program} admin revoke {name}` removes the neighbour.\n{WHEN_JOBS_LEAVE}\n",
        answer.name
    );
    roster.inviters.insert(
        invitation.fingerprint.clone(),
        Inviter { name, version, profile: Some(profile.clone()), circle: None },
    );
    change.home.save(&roster)?;
    theirs.create()?;
    let _their_lock = theirs.lock_for_edit()?;
    renewal::store(&theirs, MemberRole::Neighbour, &mut profile, answer)?;
    Ok(message)
}
