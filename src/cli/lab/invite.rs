//! `node invite`, and `node admin revoke NAME`, which undoes it. Both work on the files of a master of the lab.

use std::time::Duration;

use clap::Args;
use mutirao_auth::{fingerprint, nonce};
use mutirao_cli_support::{ProgramName, credentials};
use mutirao_client::question::{AGREEMENT, question};
use mutirao_lab::admission::{DAY, Request};
use mutirao_lab::card::Card;
use mutirao_lab::circles::{CircleView, found, lost, offer_key, overview, parse_circle_name};
use mutirao_lab::home::Home;
use mutirao_lab::invitation::{Invitation, Offer, Offers};
use mutirao_lab::roster::{Role, Roster, parse_name};
use mutirao_lab::{Outcome, now, renewal};
use mutirao_os::PROGRAM;
use mutirao_sorted::{Order, SortedSet};
use mutirao_supervisor::machine::Machine;
use mutirao_wire::shell::shell_word;
use mutirao_wire::{Auth, AuthAnswer, Body, Iso8601, MembersAction, MembersDone, ServerId};
use serde_json::json;

use super::circles::{self, Revocation};
use super::usage;
use crate::cli::admin::token::parse_ttl;
use crate::cli::node_args::RequestArgs;
use crate::cli::output::command_output::{CommandOutput, Form};
use crate::cli::output::table::{Columns, grid};

/// A master listens only on IPv4 unless it is told otherwise.
pub(super) const ONLY_IPV6: &str = "On a network with only IPv6, the master needs `node up --host ::`";

/// Options of `node invite`.
#[derive(Args, Debug)]
pub(crate) struct InviteArgs {
    /// Invite another lab or someone's desktop. Its owner keeps control, and you lend to each other
    #[arg(long, alias = "neighbor", value_name = "NAME", group = "what", value_parser = parse_name)]
    neighbour: Option<String>,

    /// Invite labs or desktops to a circle; its members all lend to each other. The first invitation creates the circle
    #[arg(long, value_name = "NAME", group = "what", value_parser = parse_circle_name)]
    circle: Option<String>,

    /// Invite a user; their machine submits jobs but does not run any
    #[arg(long, value_name = "NAME", group = "what", value_parser = parse_name)]
    client: Option<String>,

    /// Invite an additional master with a worker. It receives the cluster secret and the CA key
    #[arg(long, group = "what")]
    master: bool,

    /// How many machines can use the invitation
    #[arg(long, value_name = "COUNT", default_value = "1", value_parser = clap::value_parser!(u32).range(1..))]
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

/// The files of this machine, if it is a master of a lab.
fn at_master() -> Outcome<(Home, Machine)> {
    let home = Home::find()?;
    let machine: Machine = home.load()?;
    super::login_node::refuse_elsewhere(&home, "invite")?;
    match machine.role {
        _ if !machine.exists() => Err(format!("this machine has no lab yet; `{PROGRAM} up` starts one"))?,
        Role::Master => Ok((home, machine)),
        role => Err(format!("this machine is a {}; type this on a master of its lab", role.as_str()))?,
    }
}

pub(crate) fn run(args: &InviteArgs) -> Outcome<CommandOutput> {
    let (home, machine) = at_master()?;
    let _editing = home.edit()?;
    let roster: Roster = home.load()?;
    let mut offers: Offers = home.load()?;
    if args.list {
        return Ok(list(&roster.without_circles(), &overview(&home)?, lost(&home)?, &offers, Form::here(args.json)));
    }
    if !home.is_running("master") {
        Err(format!("the master of this machine is not running, so nobody could join; `{PROGRAM} up` starts it"))?;
    }
    if !(1..=3650 * DAY).contains(&args.ttl.as_secs()) {
        Err(usage("--ttl: expected 1 s to 3650 days"))?;
    }
    let secret = nonce();
    let id = fingerprint(secret.as_bytes());
    let (role, name) = match (&args.neighbour, &args.client) {
        (Some(name), _) => (Role::Neighbour, name.clone()),
        (_, Some(name)) => (Role::Client, name.clone()),
        _ if args.circle.is_some() => (Role::Neighbour, format!("invitation-{id:.6}")),
        _ => (if args.master { Role::Master } else { Role::Worker }, format!("invitation-{id:.6}")),
    };
    if let Some((_, other)) = roster.names().find(|known| known.0 == name && known.1 >= Role::Worker) {
        Err(usage(format!("{name} is the name of a {} of this lab; expected another one", other.as_str())))?;
    }
    let expires = now() + args.ttl.as_secs() + 1;
    // Those that have ended stay for a while, so that a latecomer learns why it is refused.
    offers.invitations.retain(|_, offer| now() < offer.expires + 30 * DAY);
    let circle = args.circle.as_ref().map(|circle| found(&home, circle)).transpose()?;
    let key = if circle.is_some() { offer_key(&secret) } else { id };
    offers.invitations.insert(key, Offer { role, name: name.clone(), uses: args.uses, expires, circle });
    home.save(&offers)?;

    let mut addresses = machine.addresses();
    let address = addresses.remove(0);
    if address.is_loopback() {
        eprintln!(
            "warning: the master has only the address {address}, which other machines cannot reach. {}",
            PROGRAM.substitute(ONLY_IPV6)
        );
    }
    let ips = addresses.iter().filter(|it| it.port == address.port).filter_map(|it| Some(it.socket()?.ip())).collect();
    let invitation =
        Invitation { address, ips, role, fingerprint: home.load::<Card>()?.fingerprint, secret }.to_string();
    let until = Iso8601(Duration::from_secs(expires)).to_string();
    let times = if args.uses == 1 { "once".to_owned() } else { format!("{} times", args.uses) };
    let joiner = args.circle.as_ref().map_or(role.as_str().to_owned(), |circle| format!("member of {circle}"));
    let err = format!("Type this on the new {joiner}. It works {times}, until {until}; keep it private.\n");
    let line = format!("{} join {}", ProgramName::typed(), shell_word(&invitation));
    let fields = json!({"INVITATION": invitation, "ROLE": role, "NAME": name, "USES": args.uses, "EXPIRES": until});
    Ok(CommandOutput { err, ..Form::here(args.json).either(line, &fields) })
}

fn list(
    roster: &Roster,
    joined: &[CircleView],
    lost: Vec<(String, String)>,
    offers: &Offers,
    form: Form,
) -> CommandOutput {
    const COLUMNS: Columns =
        Columns { titles: &["NAME", "ROLE", "STATE"], numbers: &[], dispensable: &[], coloured: None };
    let mut rows: Vec<_> =
        roster.names().map(|(name, role)| [name, role.as_str(), "joined"].map(str::to_owned)).collect();
    rows.order_by(Ord::cmp);
    rows.extend(joined.iter().flat_map(circles::rows));
    rows.extend(lost.into_iter().map(|(name, why)| [format!("@{name}"), "circle".to_owned(), why]));
    for offer in offers.invitations.values().filter(|offer| offer.check(now()).is_ok()) {
        let circle = joined.iter().find(|circle| offer.is_for(circle));
        let to = circle.map(|circle| format!(" to @{}", circle.name)).unwrap_or_default();
        let state =
            format!("invited{to} until {}, uses left: {}", Iso8601(Duration::from_secs(offer.expires)), offer.uses);
        rows.push([offer.name.clone(), offer.role.as_str().to_owned(), state]);
    }
    let fields: Vec<_> =
        rows.iter().map(|[name, role, state]| json!({"NAME": name, "ROLE": role, "STATE": state})).collect();
    form.either(grid(&COLUMNS, &rows, form.room()).join("\n"), &json!({"MEMBERS": fields}))
}

/// Whether a member, a neighbour, a circle or an invitation of this machine's lab has this name, or had it.
pub(crate) fn knows(name: &str) -> bool {
    let look = || -> Outcome<bool> {
        let (home, _) = at_master()?;
        let roster: Roster = home.load()?;
        Ok(roster.members.values().any(|it| it.name == name)
            || roster.inviters.values().any(|it| it.name == name)
            || !circles::named(&overview(&home)?, name).is_empty()
            || home.load::<Offers>()?.invitations.values().any(|it| it.name == name))
    };
    look().unwrap_or(false)
}

/// Has a master leave its group. One that is only removed would come back while the previous secret is accepted.
fn make_leave(card: &mut Card, id: &str, request: &RequestArgs) -> Outcome<()> {
    card.ask(Some(id), &Request::default())?;
    let address = card.routes.get(id).ok_or("it cannot be reached")?.parse()?;
    let mut talk = credentials::connection(&address, request.to.patience.0);
    question::<MembersDone>(&mut talk, Body::Members(Box::new(MembersAction::Leave)), AGREEMENT)?;
    Ok(())
}

/// Ends everything that has this name. After an error it can be repeated.
pub(crate) fn revoke(name: &str, keeps_jobs: bool, request: &RequestArgs) -> Outcome<CommandOutput> {
    let (home, machine) = at_master()?;
    let name = &*match circles::revoke(&home, name)? {
        Revocation::Done(report) => return Ok(request.form().either(report, &json!({"REVOKED": name}))),
        Revocation::Invited(name) => name,
    };
    let mut card = renewal::current_card(&home, Role::Master)?;
    let mut talk = request.to.open();
    let mut report = format!("revoked {name}");
    let ended = home.load::<Roster>()?.meant_by(name);
    for (other, role) in ended.names().filter(|(other, _)| *other != name) {
        report += &format!(", and its {} {other}", if role == Role::Neighbour { "other name" } else { "clone" });
    }
    if ended.members.contains_key(&card.id()) {
        Err(format!("{name} is this machine; revoke it on another master, or type `{PROGRAM} down --leave`"))?;
    }
    for (id, member) in ended.members.iter() {
        if member.role != Role::Master {
            let revoke = Auth::Revoke { token_id: id.clone(), expires: None };
            question::<AuthAnswer>(&mut talk, Body::Auth(Box::new(revoke)), AGREEMENT)?;
        } else if let Some(server_id) = ServerId::new(name).filter(|_| !member.revoked) {
            let remove = Body::Members(Box::new(MembersAction::Remove { server_id, force: true }));
            if make_leave(&mut card, id, request).is_err()
                && let Err(error) = question::<MembersDone>(&mut talk, remove, AGREEMENT)
            {
                eprintln!("warning: {name} may still count as a member of the group: {error}");
            }
        }
    }

    report += &circles::keep_revoked(&home, &ended)?;
    let has_new_secret = renewal::revoke(&home, name, &ended)?;
    if has_new_secret {
        report += &format!(
            ". It knew the secret, so the lab switches to a new one within a minute. Tokens from `{PROGRAM} admin \
                   token` must be made again"
        );
    }
    let mut output = request.form().either(report, &json!({"REVOKED": name}));
    let people = ended.members.values().filter(|member| matches!(member.role, Role::Client | Role::Worker));
    for name in SortedSet::from_iter(people.map(|member| member.name.as_str())) {
        // Jobs under the name of this account may well be its own.
        output = super::revoked_jobs::settle(name, keeps_jobs || name == machine.person(), &request.to, output);
    }
    Ok(output)
}
