//! `mutirao invite` and its inverse, `mutirao admin revoke NAME`. Both must run on a master, because they edit its lab
//! directory.

use std::collections::BTreeSet;
use std::env;
use std::time::Duration;

use clap::Args;
use mutirao_auth::{fingerprint, nonce, parse_user_name};
use mutirao_cli_support::option_types::whole_number;
use mutirao_cli_support::{CliResult, ProgramName, credentials};
use mutirao_client::question::{CONSENSUS_TIMEOUT, question};
use mutirao_lab::admission::{AdmissionRequest, DAY};
use mutirao_lab::circles::{CircleView, create_circle, former_circles, invitation_key, overview, parse_circle_name};
use mutirao_lab::home::LabHome;
use mutirao_lab::invitation::{Invitation, IssuedInvitation, IssuedInvitations};
use mutirao_lab::profile::MemberProfile;
use mutirao_lab::roster::{LabRoster, MemberRole, RosterMember, parse_name};
use mutirao_lab::{now, renewal};
use mutirao_os::PROGRAM;
use mutirao_supervisor::machine::MachineConfig;
use mutirao_supervisor::ssh::{self, SshInstaller};
use mutirao_wire::shell::shell_word;
use mutirao_wire::{Auth, AuthAnswer, Body, Iso8601, MembersAction, MembersDone, ServerId};
use serde_json::json;

use super::circles::{self, CircleRevocation};
use super::{WHEN_JOBS_LEAVE, refusal};
use crate::cli::admin::token::parse_ttl;
use crate::cli::node_args::RequestArgs;
use crate::cli::output::command_output::{CommandOutput, OutputStyle, prepare_for_credential};
use crate::cli::output::table::{TableColumns, grid};

/// A hint for IPv6-only networks, since a master only listens on IPv4 by default.
pub(super) const IPV6_HINT: &str = "On a network with only IPv6, the master needs `mutirao up --host ::`";

/// How long an invitation for `--ssh` stays valid if the command is killed before it can withdraw it.
const SSH_TTL: Duration = Duration::from_secs(600);

/// Options of `mutirao invite`.
#[derive(Args, Debug)]
pub(crate) struct InviteArgs {
    /// Copy this executable to these hosts with `ssh`, and make them join. Hosts that are members are upgraded
    #[arg(long, value_name = "HOST", num_args = 1.., value_parser = ssh::parse_host)]
    #[arg(conflicts_with_all = ["neighbour", "circle", "list", "uses", "ttl"])]
    ssh: Vec<String>,

    /// With --ssh: sandbox every job's command on these hosts. Without it, each host keeps its setting
    #[arg(long, requires = "ssh", conflicts_with_all = ["neighbour", "circle", "client", "user", "list", "uses", "ttl"])]
    confine: bool,

    #[arg(long, hide = true)]
    receive: bool,

    /// Invite a worker whose owner may also run any command on the other workers, and see all jobs. A member can join
    /// again to become trusted
    #[arg(long, group = "what")]
    trust: bool,

    /// Invite another lab or someone's desktop. Its owner keeps control, and you lend to each other
    #[arg(long, alias = "neighbor", value_name = "NAME", group = "what", value_parser = parse_name)]
    neighbour: Option<String>,

    /// Invite labs or desktops to a circle; its members all lend to each other. The first invitation creates the circle
    #[arg(long, value_name = "NAME", group = "what", value_parser = parse_circle_name)]
    circle: Option<String>,

    /// Invite someone you need not trust, such as a student; their commands are sandboxed, and they see only their own
    /// jobs
    #[arg(long, value_name = "NAME", group = "what", value_parser = parse_user_name)]
    user: Option<String>,

    /// Invite a colleague, who may run any command on the workers; their machine submits jobs but does not run any
    #[arg(long, value_name = "NAME", group = "what", value_parser = parse_name)]
    client: Option<String>,

    /// Invite an additional master with a worker. It receives the cluster secret and the CA key
    #[arg(long, group = "what")]
    master: bool,

    /// How many machines can use the invitation. With --user, each becomes a separate user: NAME, NAME-2 and so on
    #[arg(long, value_name = "COUNT", default_value = "1", value_parser = whole_number::<u32>(1..=u32::MAX))]
    uses: u32,

    /// How long the invitation is valid; in seconds or as 15m, 12h, 7d
    #[arg(long, value_name = "SECONDS", default_value = "24h", value_parser = parse_ttl)]
    ttl: Duration,

    /// List members and open invitations instead
    #[arg(long, group = "what")]
    list: bool,

    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl InviteArgs {
    /// The role that an option asks for.
    fn role(&self) -> Option<MemberRole> {
        if self.neighbour.is_some() || self.circle.is_some() {
            Some(MemberRole::Neighbour)
        } else if self.user.is_some() {
            Some(MemberRole::User)
        } else if self.client.is_some() {
            Some(MemberRole::Client)
        } else {
            self.master.then_some(MemberRole::Master)
        }
    }
}

/// Loads the lab directory and the machine configuration. Fails unless this machine is a lab master.
fn require_master() -> CliResult<(LabHome, MachineConfig)> {
    let home = LabHome::find()?;
    let machine: MachineConfig = home.load()?;
    mutirao_supervisor::other_hosts::reject_if_on_other_node(&home, "invite").map_err(refusal)?;
    match machine.role {
        _ if !machine.exists() => Err(format!("this machine has no lab yet; `{PROGRAM} up` starts one"))?,
        MemberRole::Master => Ok((home, machine)),
        role => Err(format!("this machine is a {}; type this command on a master of its lab", role.as_str()))?,
    }
}

pub(crate) fn run(args: &InviteArgs) -> CliResult<CommandOutput> {
    if args.receive {
        return Ok(ssh::receive(super::CLI).map(|()| CommandOutput::default())?);
    }
    let (home, machine) = require_master()?;
    let style = OutputStyle::for_stdout(args.json);
    if args.list {
        let _lock = home.lock_for_edit()?;
        let roster = home.load::<LabRoster>()?.without_circles();
        return Ok(list(&roster, &overview(&home)?, former_circles(&home)?, &home.load()?, style));
    }
    if !home.is_running("master") {
        Err(format!("the master of this machine is not running, so nobody could join; `{PROGRAM} up` starts it"))?;
    }
    if !(1..=3650 * DAY).contains(&args.ttl.as_secs()) {
        Err(refusal("--ttl: expected 1 s to 3650 days"))?;
    }
    let address = machine.addresses().remove(0);
    if address.is_loopback() {
        eprintln!(
            "warning: the master has only the address {address}, which other machines cannot reach. {}",
            PROGRAM.substitute(IPV6_HINT)
        );
    }
    if !args.ssh.is_empty() {
        if !machine.runs(&env::current_exe()?) {
            eprintln!("note: this master runs another executable than the hosts get; `{PROGRAM} up` switches it too");
        }
        eprint!("{}", grant_line(args.role().unwrap_or(MemberRole::Worker), true));
        let installer = SshInstaller::new(&home, &machine, args.role(), args.confine)?;
        let invite = || Ok(issue(&home, &machine, args, SSH_TTL).map_err(|error| error.cause().to_owned())?.0);
        return Ok(super::ssh::run(&installer, &args.ssh, &invite, style));
    }
    prepare_for_credential()?;
    let (invitation, IssuedInvitation { role, name, expires, is_trusted, .. }) =
        issue(&home, &machine, args, args.ttl)?;
    let invitation = invitation.to_string();
    let until = Iso8601(Duration::from_secs(expires)).to_string();
    let times = if args.uses == 1 { "once".to_owned() } else { format!("{} times", args.uses) };
    let joiner = args.circle.as_ref().map_or(role.as_str().to_owned(), |circle| format!("{circle} member"));
    let which = if args.uses == 1 { "the" } else { "each" };
    let err =
        format!("Type this on {which} new {joiner}'s machine. It works {times}, until {until}; keep it private.\n");
    let err = err + &grant_line(role, is_trusted);
    let line = format!("{} join {}", ProgramName::invocation(), shell_word(&invitation));
    let fields = json!({"INVITATION": invitation, "ROLE": role, "NAME": name, "USES": args.uses, "EXPIRES": until});
    let err = if role == MemberRole::Neighbour { format!("{err}{WHEN_JOBS_LEAVE}\n") } else { err };
    Ok(CommandOutput { err, ..style.text_or_json(line, &fields) })
}

/// The line with which `invite` and `join` say what an invitation grants.
pub(super) fn grant_line(role: MemberRole, is_trusted: bool) -> String {
    const ACCOUNTS: &str = "commands without a sandbox, under the accounts of the lab's workers";
    let rights = match role {
        MemberRole::Neighbour => {
            "borrow idle slots for sandboxed commands, and sees only the jobs that it runs".to_owned()
        }
        MemberRole::User => "run sandboxed commands, and sees only their own jobs".to_owned(),
        MemberRole::Worker if !is_trusted => format!(
            "run commands only in a sandbox, except on its own machine, and sees only the jobs that it submits or \
             runs; `{PROGRAM} invite --trust` grants more"
        ),
        MemberRole::Client | MemberRole::Worker => format!("run {ACCOUNTS}, and sees all jobs"),
        MemberRole::Master => format!("administer the lab and run {ACCOUNTS}, and holds the lab's secret"),
    };
    format!("The {} may {rights}.\n", role.as_str())
}

/// Creates an invitation. Returns it with the record that the master has stored.
fn issue(
    home: &LabHome,
    machine: &MachineConfig,
    args: &InviteArgs,
    ttl: Duration,
) -> CliResult<(Invitation, IssuedInvitation)> {
    let _lock = home.lock_for_edit()?;
    let roster: LabRoster = home.load()?;
    let mut issued: IssuedInvitations = home.load()?;
    let secret = nonce();
    let id = fingerprint(secret.as_bytes());
    let role = args.role().unwrap_or(MemberRole::Worker);
    let given = args.neighbour.clone().or(args.client.clone()).or(args.user.clone());
    let name = given.unwrap_or_else(|| format!("invitation-{id:.6}"));
    roster.check_name(&name, role).map_err(|why| refusal(format!("{why}; choose another name")))?;
    if role == MemberRole::User && name == machine.job_owner() {
        Err(refusal(format!("{name} is the name under which this account submits jobs; choose another name")))?;
    }
    // Expired invitations are kept for a while, so that a latecomer is told why it is refused.
    issued.invitations.retain(|_, entry| now() < entry.expires + 30 * DAY);
    let circle = args.circle.as_ref().map(|circle| create_circle(home, circle)).transpose()?;
    let key = if circle.is_some() { invitation_key(&secret) } else { id };
    let is_trusted = args.trust || !args.ssh.is_empty();
    let is_personal = role == MemberRole::User && args.uses == 1 && args.ssh.len() <= 1;
    if is_personal && roster.members.values().any(|member| member.name == name) {
        eprintln!("note: the new machine will see the earlier jobs of {name}; for another person, choose another name");
    }
    let expires = now() + ttl.as_secs() + 1;
    let record = IssuedInvitation { role, name, uses: args.uses, expires, circle, is_trusted, is_personal };
    issued.invitations.insert(key, record.clone());
    home.save(&issued)?;

    let mut addresses = machine.addresses();
    let address = addresses.remove(0);
    let ips = addresses.iter().filter(|it| it.port == address.port).filter_map(|it| Some(it.socket()?.ip())).collect();
    let fingerprint = home.load::<MemberProfile>()?.fingerprint;
    Ok((Invitation { address, ips, role, fingerprint, secret }, record))
}

fn list(
    roster: &LabRoster,
    joined: &[CircleView],
    lost: Vec<(String, String)>,
    issued: &IssuedInvitations,
    style: OutputStyle,
) -> CommandOutput {
    const COLUMNS: TableColumns =
        TableColumns { titles: &["NAME", "ROLE", "STATE"], numbers: &[], droppable: &[], coloured: None };
    let mut rows: Vec<_> =
        roster.names().map(|(name, role)| [name, role.as_str(), "joined"].map(str::to_owned)).collect();
    for [name, _, state] in &mut rows {
        let is_it = |member: &&RosterMember| member.name == *name && !member.revoked;
        if let Some(user) = roster.members.values().find(is_it).and_then(|member| member.machine_user.as_ref()) {
            *state += &format!(", submits as the sandboxed user {user}");
        }
    }
    rows.sort_by(Ord::cmp);
    rows.extend(joined.iter().flat_map(circles::rows));
    rows.extend(lost.into_iter().map(|(name, why)| [format!("@{name}"), "circle".to_owned(), why]));
    for entry in issued.invitations.values().filter(|entry| entry.check(now()).is_ok()) {
        let circle = joined.iter().find(|circle| entry.is_for(circle));
        let to = circle.map(|circle| format!(" to @{}", circle.name)).unwrap_or_default();
        let to = if entry.is_trusted { " with --trust".to_owned() } else { to };
        let state =
            format!("invited{to} until {}, uses left: {}", Iso8601(Duration::from_secs(entry.expires)), entry.uses);
        rows.push([entry.name.clone(), entry.role.as_str().to_owned(), state]);
    }
    let fields: Vec<_> =
        rows.iter().map(|[name, role, state]| json!({"NAME": name, "ROLE": role, "STATE": state})).collect();
    style.text_or_json(grid(&COLUMNS, &rows, style.viewport()).join("\n"), &json!({"MEMBERS": fields}))
}

/// Whether this is the name of a current or former member, neighbour, circle or invitation in this machine's lab.
pub(crate) fn is_known_name(name: &str) -> bool {
    let lookup = || -> CliResult<bool> {
        let (home, _) = require_master()?;
        let roster: LabRoster = home.load()?;
        Ok(roster.members.values().any(|it| it.name == name)
            || roster.inviters.values().any(|it| it.name == name)
            || !circles::find_by_name(&overview(&home)?, name).is_empty()
            || home.load::<IssuedInvitations>()?.invitations.values().any(|it| it.name == name))
    };
    lookup().unwrap_or(false)
}

/// Tells a master to leave its consensus group. If the group merely removed it, the master would rejoin, because the
/// lab's previous secret is still accepted for a while.
fn request_leave(profile: &mut MemberProfile, id: &str, request: &RequestArgs) -> CliResult<()> {
    profile.request(Some(id), &AdmissionRequest::default())?;
    let address = profile.routes.get(id).ok_or("that master cannot be reached")?.parse()?;
    let mut connection = credentials::connection(&address, request.to.timeout.0);
    question::<MembersDone>(&mut connection, Body::Members(Box::new(MembersAction::Leave)), CONSENSUS_TIMEOUT)?;
    Ok(())
}

/// Revokes everything with this name. It is safe to repeat after an error.
pub(crate) fn revoke(name: &str, keeps_jobs: bool, request: &RequestArgs) -> CliResult<CommandOutput> {
    let (home, machine) = require_master()?;
    let name = &*match circles::revoke(&home, name)? {
        CircleRevocation::Done(report) => return Ok(request.style().text_or_json(report, &json!({"REVOKED": name}))),
        CircleRevocation::Invited(name) => name,
    };
    let mut profile = renewal::current_profile(&home, MemberRole::Master)?;
    let mut connection = request.to.open();
    let mut report = format!("revoked {name}");
    let ended = home.load::<LabRoster>()?.affected_by_revoking(name);
    for (other, role) in ended.names().filter(|(other, _)| *other != name) {
        report += &format!(", and its {} {other}", if role == MemberRole::Neighbour { "other name" } else { "clone" });
    }
    if ended.members.contains_key(&profile.id()) {
        Err(format!("{name} is this machine; revoke it on another master, or type `{PROGRAM} down --leave`"))?;
    }
    for (id, member) in ended.members.iter() {
        if member.role != MemberRole::Master {
            let revoke = Auth::Revoke { token_id: id.clone(), expires: None };
            question::<AuthAnswer>(&mut connection, Body::Auth(Box::new(revoke)), CONSENSUS_TIMEOUT)?;
        } else if let Some(server_id) = ServerId::new(name).filter(|_| !member.revoked) {
            let remove = Body::Members(Box::new(MembersAction::Remove { server_id, force: true }));
            if request_leave(&mut profile, id, request).is_err()
                && let Err(error) = question::<MembersDone>(&mut connection, remove, CONSENSUS_TIMEOUT)
            {
                eprintln!(
                    "warning: {name} may still count as a member of the group: {error}; check with `{PROGRAM} \
                     member ls`"
                );
            }
        }
    }

    report += &circles::keep_revoked(&home, &ended)?;
    let has_new_secret = renewal::revoke(&home, name, &ended)?;
    if has_new_secret {
        report += &format!(
            ". That machine had the cluster secret, so the lab switches to a new one within a minute. Tokens \
             from `{PROGRAM} admin token` must be created again"
        );
    }
    let mut output = request.style().text_or_json(report, &json!({"REVOKED": name}));
    let users = ended
        .members
        .values()
        .filter(|member| matches!(member.role, MemberRole::User | MemberRole::Client | MemberRole::Worker));
    for name in BTreeSet::from_iter(users.map(|member| member.machine_user.as_ref().unwrap_or(&member.name).as_str())) {
        // If this machine submits jobs under the revoked name too, cancel nothing: the jobs may be this machine's.
        output =
            super::revoked_jobs::cancel_or_keep(name, keeps_jobs || name == machine.job_owner(), &request.to, output);
    }
    Ok(output)
}
