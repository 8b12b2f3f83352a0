//! Handles the `POST /lab` requests that concern a circle: joining with an invitation, and *greetings*, by which two
//! labs become neighbours and compare their member lists.
//!
//! The sender is identified by a signature made with its lab's CA key, not with the sending machine's own key. The
//! caller holds [`LabHome::lock_for_edit`].

use std::collections::BTreeMap;
use std::sync::{LazyLock, Mutex, PoisonError};

use super::changes::{CircleInvitation, invitation_key};
use super::greeting::{CircleGreeting, LastContact, PeeringState};
use super::lab_state::LabState;
use super::now;
use crate::admission::{AdmissionAnswer, AdmissionRequest, issue_tokens};
use crate::home::LabHome;
use crate::invitation::{IssuedInvitation, IssuedInvitations};
use crate::profile::MemberProfile;
use crate::roster::parse_name;
use crate::{CredentialError, LabResult, routes};

/// The time and content of the last request of each member, by circle and lab.
type LastRequests = BTreeMap<(String, String), (u64, CircleGreeting)>;

static LAST_REQUESTS: LazyLock<Mutex<LastRequests>> = LazyLock::new(Mutex::default);

/// How long a contact is reported to other members, in milliseconds. Every member greets every other member within that
/// time.
const CONTACT_TTL_MS: u64 = 1_800_000;

/// The result of handling a request. The inner error means that the request was refused.
type ServeResult = LabResult<Result<AdmissionAnswer, CredentialError>>;

fn refusal(why: &str) -> ServeResult {
    Ok(Err(CredentialError::Refused(why.to_owned())))
}

/// Whether this request should be handled by [`serve`].
pub(crate) fn is_circle_request(home: &LabHome, request: &AdmissionRequest) -> LabResult<bool> {
    Ok(request.circle.is_some()
        || !request.invitation.is_empty()
            && home.load::<IssuedInvitations>()?.invitations.contains_key(&invitation_key(&request.invitation)))
}

/// Handles a circle request. `sender` is the requester's verified fingerprint, and `revoked` holds the ids of revoked
/// tokens.
pub(crate) fn serve(
    home: &LabHome,
    request: &AdmissionRequest,
    sender: Option<&str>,
    revoked: &[String],
) -> ServeResult {
    LabState::update_locked(home, |lab| match (sender, &request.circle) {
        (_, Some(greeting)) if !greeting.is_valid() => refusal(
            "the master refused this lab's request to connect through the circle, because the request is malformed",
        ),
        (Some(sender), _) if sender == lab.fingerprint => refusal("a lab cannot be its own neighbour"),
        _ if !request.invitation.is_empty() => on_invitation(home, lab, request, sender),
        (Some(sender), Some(greeting)) => on_greeting(home, lab, sender, greeting, revoked),
        _ => {
            refusal("the master refused the request, because it lacks proof of this lab's identity or names no circle")
        }
    })
}

fn answer(home: &LabHome, lab: &LabState, greeting: CircleGreeting) -> LabResult<AdmissionAnswer> {
    Ok(AdmissionAnswer {
        master: home.load::<MemberProfile>()?.id(),
        lab: lab.roster.name.clone(),
        name: lab.roster.name.clone(),
        masters: lab.roster.masters(),
        circle: Some(greeting),
        ..AdmissionAnswer::default()
    })
}

fn on_greeting(
    home: &LabHome,
    lab: &mut LabState,
    sender: &str,
    received: &CircleGreeting,
    revoked: &[String],
) -> ServeResult {
    let id = &received.id;
    if !lab.on_greeting(sender, received, now())? {
        return refusal("the master does not know this lab as a member of that circle");
    }
    // If this lab normally connects to the sender but has failed to, probe its address again before reversing the
    // direction. If this lab's connection has recovered, it may be carrying jobs and must be kept.
    let is_cut_off = lab.peering(id, sender) == PeeringState::Outbound
        && lab.circles.reachability_mut(sender).unreachable_since.is_some()
        && !routes::is_reachable(&home.neighbour_dir(sender).load()?);
    let member = lab.accept_inbound(sender, received, is_cut_off, revoked);
    let mut greeting = lab.greeting(id, sender);
    if greeting.digest != received.digest {
        greeting.list = Some(lab.circles.known[id].signed.clone());
    }
    if lab.shares_circle(id, sender) {
        let mut last = LAST_REQUESTS.lock().unwrap_or_else(PoisonError::into_inner);
        greeting.last_contacts = record_contact(&mut last, sender, received, now());
    }
    let mut answer = answer(home, lab, greeting)?;
    if let Some(member) = &member {
        answer.files = issue_tokens(home, member, &lab.roster.members[member], crate::now())?;
        answer.files.insert("ca.pem".to_owned(), lab.ca_files.0.clone());
    }
    Ok(Ok(AdmissionAnswer { member, ..answer }))
}

/// Records a request, and returns the last contact with each member that its sender cannot reach.
pub(super) fn record_contact(
    last: &mut LastRequests,
    sender: &str,
    received: &CircleGreeting,
    now: u64,
) -> BTreeMap<String, LastContact> {
    last.retain(|_, (time, _)| now.abs_diff(*time) < CONTACT_TTL_MS);
    last.insert((received.id.clone(), sender.to_owned()), (now, CircleGreeting { list: None, ..received.clone() }));
    let last_contact = |lab: &String| {
        let (time, theirs) = last.get(&(received.id.clone(), lab.clone()))?;
        let cannot_reach_you = theirs.unreachable.iter().any(|missed| missed == sender);
        Some((
            lab.clone(),
            LastContact { age: now.abs_diff(*time), addresses: theirs.addresses.clone(), cannot_reach_you },
        ))
    };
    received.unreachable.iter().filter_map(last_contact).collect()
}

/// Redeems a circle invitation. The first request only finds out which circle it is for, because the sender may not
/// have a lab yet.
fn on_invitation(home: &LabHome, lab: &mut LabState, request: &AdmissionRequest, sender: Option<&str>) -> ServeResult {
    let mut invitations: IssuedInvitations = home.load()?;
    let invitation = invitations.invitations.get_mut(&invitation_key(&request.invitation));
    let Some((Some(circle), invitation)) = invitation.map(|invitation| (invitation.circle.clone(), invitation)) else {
        return refusal("the invitation was revoked; ask the founder for a new one");
    };
    let id = &circle.id;
    let joiner = sender.zip(request.circle.as_ref());
    if let Some((sender, received)) = joiner {
        lab.on_greeting(sender, received, now())?;
    }
    let is_repeated = sender.is_some_and(|sender| lab.shares_circle(id, sender) && lab.refused_at(sender).is_none());
    if !is_repeated && let Err(why) = check(lab, invitation, &circle, sender) {
        return refusal(&format!("{why}; ask the founder for a new invitation"));
    }
    let Some((sender, received)) = joiner else {
        return answer(home, lab, CircleGreeting { id: id.clone(), ..CircleGreeting::default() }).map(Ok);
    };
    let Ok(name) = parse_name(&request.name) else {
        return refusal("this lab cannot join under its name; expected 1 to 54 letters, digits, `-`, `_` and `.`");
    };
    let peering = lab.peering(id, sender);
    if !lab.enrol(id, sender, &name, &received.addresses, now())? {
        return refusal("the circle is full; its founder can remove members, or create another one");
    }
    lab.undo_revocations(sender, received.peering, now());
    if !is_repeated {
        log::info!("lab: {} has joined the circle", lab.circles.name_of(id, sender).unwrap_or_default());
        invitation.uses -= 1;
        home.save(&invitations)?;
    }
    let list = Some(lab.circles.known[id].signed.clone());
    answer(home, lab, CircleGreeting { list, peering, ..lab.greeting(id, sender) }).map(Ok)
}

fn check(
    lab: &LabState,
    invitation: &IssuedInvitation,
    circle: &CircleInvitation,
    sender: Option<&str>,
) -> Result<(), String> {
    lab.check_invitation(circle, sender)?;
    Ok(invitation.check(crate::now())?)
}
