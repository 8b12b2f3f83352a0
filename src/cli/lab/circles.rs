//! The circle-related behaviour and output of `join`, `invite --list` and `admin revoke`.

use mutirao_cli_support::{CliResult, ProgramName};
use mutirao_lab::circles::{self, CircleView, MemberView, PairState};
use mutirao_lab::home::LabHome;
use mutirao_lab::invitation::IssuedInvitations;
use mutirao_lab::now;
use mutirao_lab::roster::LabRoster;
use mutirao_os::PROGRAM;
use mutirao_process::sandbox::SandboxSupport;

use super::{WHEN_JOBS_LEAVE, refusal};

/// Warns about each `--trust-circle` name that matches none of this master's circles, since it may be a typo.
pub(super) fn warn_of_unknown(home: &LabHome, trusted: &[String]) -> CliResult<()> {
    let known = circles::overview(home)?;
    for name in trusted.iter().flat_map(|names| names.split(',')) {
        if known.iter().all(|circle| circle.name != name.trim_start_matches('@')) {
            eprintln!(
                "warning: --trust-circle {name}: this lab is in no such circle; `{PROGRAM} invite --list` lists its \
                 circles"
            );
        }
    }
    Ok(())
}

/// The message that `join` prints after joining a circle.
pub(super) fn join_message(circle: &CircleView) -> String {
    let CircleView { name, founder, own_name, .. } = circle;
    let program = ProgramName::invocation();
    let sandbox_note = match mutirao_supervisor::machine::sandbox() {
        SandboxSupport::Complete | SandboxSupport::WithoutNamespaces(_) => {
            "Their commands run here only in a sandbox.".to_owned()
        }
        SandboxSupport::Broken(_) => "Their commands do not run here, because the sandbox does not work.".to_owned(),
        SandboxSupport::Unsupported(_) => {
            format!("This system cannot sandbox their commands, so they need --lend-unconfined --trust-circle {name}.")
        }
    };
    format!(
        "Joined the circle {name} as {own_name}. Its {} members lend to each other.\n\
         The founder, {founder}, decides who else joins, and each of them becomes your neighbour.\n\
         {sandbox_note} `{program} loan pause` frees this machine.\n\
         `{program} admin revoke NAME` refuses one member, and `{program} admin revoke @{name}` leaves the circle.\n\
         {WHEN_JOBS_LEAVE}\n",
        circle.members.len() + 1
    )
}

/// The rows of `invite --list` for a circle and its members.
pub(super) fn rows(circle: &CircleView) -> Vec<[String; 3]> {
    let founder = if circle.is_founder { "this lab" } else { &circle.founder };
    let state = format!("founded by {founder}, members: {}", circle.members.len() + 1);
    let mut rows = vec![[format!("@{}", circle.name), "circle".to_owned(), state]];
    for member in &circle.members {
        let state = match &member.neighbour {
            Some(other) if *other != member.name => format!("{}, known here as {other}", member.state.as_str()),
            _ => member.state.as_str().to_owned(),
        };
        rows.push([member.name.clone(), "neighbour".to_owned(), state]);
    }
    rows
}

/// The circles, and the members of circles, that have this full or short name.
pub(super) fn find_by_name<'a>(all: &'a [CircleView], name: &str) -> Vec<(&'a CircleView, Option<&'a MemberView>)> {
    let mut found = Vec::new();
    for circle in all {
        if name.strip_prefix('@').unwrap_or(name) == circle.name {
            found.push((circle, None));
        }
        let full = format!("{name}@{}", circle.name);
        let members = circle.members.iter().filter(|member| member.name == name || member.name == full);
        found.extend(members.map(|member| (circle, Some(member))));
    }
    found
}

/// The result of the circle-related step of `admin revoke`.
pub(super) enum CircleRevocation {
    /// The revocation is complete. Contains the report for the user.
    Done(String),
    /// The name is left to the ordinary revocation of invited members and neighbours. Contains the name to revoke.
    Invited(String),
}

/// Revokes the circle or circle member with this name. If an invited member or neighbour has the same name, revokes
/// nothing and returns `Invited`.
pub(super) fn revoke(home: &LabHome, name: &str) -> CliResult<CircleRevocation> {
    let all = circles::overview(home)?;
    let is_invited = home.load::<LabRoster>()?.without_circles().names().any(|(known, _)| known == name)
        || home
            .load::<IssuedInvitations>()?
            .invitations
            .values()
            .any(|entry| entry.name == name && entry.check(now()).is_ok());
    let found = if is_invited { Vec::new() } else { find_by_name(&all, name) };
    let report = match found[..] {
        [] => return Ok(CircleRevocation::Invited(name.to_owned())),
        [(circle, None)] => leave(home, circle)?,
        [(circle, Some(member))] if circle.is_founder => remove(home, circle, member)?,
        [(_, Some(MemberView { state: PairState::Invited, neighbour: Some(name), .. }))] => {
            return Ok(CircleRevocation::Invited(name.clone()));
        }
        [(_, Some(member))] => {
            circles::refuse(home, &LabRoster::default(), Some(&member.lab))?;
            format!(
                "revoked {}. It stays in the circle, but no longer lends to this lab or borrows from it",
                member.name
            )
        }
        _ => {
            let names = found.iter().map(|(circle, member)| match member {
                Some(member) => member.name.clone(),
                None => format!("@{}", circle.name),
            });
            Err(refusal(format!("{name} is ambiguous; expected {}", Vec::from_iter(names).join(" or "))))?
        }
    };
    Ok(CircleRevocation::Done(report))
}

fn leave(home: &LabHome, circle: &CircleView) -> CliResult<String> {
    circles::leave(home, circle)?;
    let _lock = home.lock_for_edit()?;
    let mut issued: IssuedInvitations = home.load()?;
    issued.invitations.values_mut().filter(|entry| entry.is_for(circle)).for_each(|entry| entry.uses = 0);
    home.save(&issued)?;
    Ok(match circle.is_founder {
        true => format!("dissolved the circle {} for all its members", circle.name),
        false => format!("left the circle {}", circle.name),
    })
}

fn remove(home: &LabHome, circle: &CircleView, member: &MemberView) -> CliResult<String> {
    circles::remove(home, circle, &member.lab)?;
    let mut report = format!("removed {} from the circle, for all its members", member.name);
    if let (PairState::Invited, Some(name)) = (member.state, &member.neighbour) {
        report += &format!(". It stays your neighbour {name}");
    }
    let issued: IssuedInvitations = home.load()?;
    for entry in issued.invitations.values().filter(|entry| entry.is_for(circle) && entry.check(now()).is_ok()) {
        let program = ProgramName::invocation();
        report += &format!(
            "\n\
             An invitation to the circle is still valid, so other labs can join with it; `{program} admin revoke \
             {}` cancels it",
            entry.name
        );
    }
    Ok(report)
}

/// Prevents circles from reintroducing the revoked neighbours in `ended`. Returns a note for each of those neighbours
/// that remains in a circle that this lab founded.
pub(super) fn keep_revoked(home: &LabHome, ended: &LabRoster) -> CliResult<String> {
    circles::refuse(home, ended, None)?;
    let founded = circles::overview(home)?.into_iter().filter(|circle| circle.is_founder);
    let staying = founded.flat_map(|circle| circle.members).filter(|member| ended.is_invited(&member.lab));
    Ok(Vec::from_iter(staying.map(|member| format!(". It stays in your circle until you revoke {}", member.name)))
        .concat())
}
