//! Answers the requests of `POST /lab` that concern a circle: a greeting, or an invitation to one.
//!
//! Only the proof of the lab counts here, and not the key of the request. The caller holds [`Home::edit`].

use std::sync::{LazyLock, Mutex, PoisonError};

use mutirao_sorted::SortedMap;

use super::changes::{Ticket, offer_key};
use super::greeting::{Greeting, Sighting, Stance};
use super::lab::Lab;
use super::now;
use crate::admission::{Answer, Request, tokens};
use crate::card::Card;
use crate::home::Home;
use crate::invitation::{Offer, Offers};
use crate::roster::parse_name;
use crate::{CredentialError, Outcome, routes};

/// The time and content of the last request of each member, by circle and lab.
type LastRequests = SortedMap<(String, String), (u64, Greeting)>;

static LAST_REQUESTS: LazyLock<Mutex<LastRequests>> = LazyLock::new(Mutex::default);

/// For how many milliseconds a request is told to others. Each member asks each other one within that time.
const SIGHTING_LASTS: u64 = 1_800_000;

/// The inner error is a refusal.
type Served = Outcome<Result<Answer, CredentialError>>;

fn refusal(why: &str) -> Served {
    Ok(Err(CredentialError::Refused(why.to_owned())))
}

/// Whether [`serve`] is to answer this request.
pub(crate) fn concerns(home: &Home, request: &Request) -> Outcome<bool> {
    Ok(request.circle.is_some()
        || !request.invitation.is_empty()
            && home.load::<Offers>()?.invitations.contains_key(&offer_key(&request.invitation)))
}

/// `sender`: the fingerprint that it has proved. `revoked`: the ids of the tokens that the node refuses.
pub(crate) fn serve(home: &Home, request: &Request, sender: Option<&str>, revoked: &[String]) -> Served {
    Lab::change_locked(home, |lab| match (sender, &request.circle) {
        (_, Some(greeting)) if !greeting.is_sound() => refusal("the greeting is invalid"),
        (Some(sender), _) if sender == lab.own => refusal("a lab cannot be its own neighbour"),
        _ if !request.invitation.is_empty() => invited(home, lab, request, sender),
        (Some(sender), Some(greeting)) => greeted(home, lab, sender, greeting, revoked),
        _ => refusal("the request does not prove which lab has sent it"),
    })
}

fn answer(home: &Home, lab: &Lab, greeting: Greeting) -> Outcome<Answer> {
    Ok(Answer {
        master: home.load::<Card>()?.id(),
        lab: lab.roster.name.clone(),
        name: lab.roster.name.clone(),
        masters: lab.roster.masters(),
        circle: Some(greeting),
        ..Answer::default()
    })
}

fn greeted(home: &Home, lab: &mut Lab, sender: &str, asked: &Greeting, revoked: &[String]) -> Served {
    let id = &asked.id;
    if !lab.hear(sender, asked, now())? {
        return refusal("the master knows no such circle with this lab");
    }
    // A connection that has come back by itself must stay, because it may carry jobs.
    let is_cut_off = lab.stance(id, sender) == Stance::Calls
        && lab.circles.note(sender).missed_since.is_some()
        && !routes::is_open(&home.of_neighbour(sender).load()?);
    let member = lab.let_call(sender, asked, is_cut_off, revoked);
    let mut greeting = lab.greeting(id, sender);
    if greeting.digest != asked.digest {
        greeting.list = Some(lab.circles.known[id].signed.clone());
    }
    if lab.shares(id, sender) {
        let mut last = LAST_REQUESTS.lock().unwrap_or_else(PoisonError::into_inner);
        greeting.sightings = sightings(&mut last, sender, asked, now());
    }
    let mut answer = answer(home, lab, greeting)?;
    if let Some(member) = &member {
        answer.files = tokens(home, member, &lab.roster.members[member], crate::now())?;
        answer.files.insert("ca.pem".to_owned(), lab.authority.0.clone());
    }
    Ok(Ok(Answer { member, ..answer }))
}

/// Notes a request, and returns what is known of the members that its sender misses.
pub(super) fn sightings(
    last: &mut LastRequests,
    sender: &str,
    asked: &Greeting,
    now: u64,
) -> SortedMap<String, Sighting> {
    last.retain(|_, (time, _)| now.abs_diff(*time) < SIGHTING_LASTS);
    last.insert((asked.id.clone(), sender.to_owned()), (now, Greeting { list: None, ..asked.clone() }));
    let sighting = |lab: &String| {
        let (time, theirs) = last.get(&(asked.id.clone(), lab.clone()))?;
        let misses_you = theirs.misses.iter().any(|missed| missed == sender);
        Some((lab.clone(), Sighting { age: now.abs_diff(*time), addresses: theirs.addresses.clone(), misses_you }))
    };
    asked.misses.iter().filter_map(sighting).collect()
}

/// The first request only learns which circle the invitation is for, because its sender may have no lab yet.
fn invited(home: &Home, lab: &mut Lab, request: &Request, sender: Option<&str>) -> Served {
    if !request.knows_circles {
        return refusal("this invitation is for a circle, which this release cannot join; upgrade, and type it again");
    }
    let mut offers: Offers = home.load()?;
    let offer = offers.invitations.get_mut(&offer_key(&request.invitation));
    let Some((Some(ticket), offer)) = offer.map(|offer| (offer.circle.clone(), offer)) else {
        return refusal("the invitation was revoked; ask the founder for a new one");
    };
    let id = &ticket.id;
    let joiner = sender.zip(request.circle.as_ref());
    if let Some((sender, asked)) = joiner {
        lab.hear(sender, asked, now())?;
    }
    let is_repeated = sender.is_some_and(|sender| lab.shares(id, sender) && lab.refused_at(sender).is_none());
    if !is_repeated && let Err(why) = check(lab, offer, &ticket, sender) {
        return refusal(&format!("{why}; ask the founder for a new invitation"));
    }
    let Some((sender, asked)) = joiner else {
        return answer(home, lab, Greeting { id: id.clone(), ..Greeting::default() }).map(Ok);
    };
    let Ok(name) = parse_name(&request.name) else { return refusal("the name of the lab is invalid") };
    let stance = lab.stance(id, sender);
    if !lab.enrol(id, sender, &name, &asked.addresses, now())? {
        return refusal("the circle is full; its founder can remove members, or found another one");
    }
    lab.reconcile(sender, asked.stance, now());
    if !is_repeated {
        log::info!("lab: {} has joined the circle", lab.circles.name_of(id, sender).unwrap_or_default());
        offer.uses -= 1;
        home.save(&offers)?;
    }
    let list = Some(lab.circles.known[id].signed.clone());
    answer(home, lab, Greeting { list, stance, ..lab.greeting(id, sender) }).map(Ok)
}

fn check(lab: &Lab, offer: &Offer, ticket: &Ticket, sender: Option<&str>) -> Result<(), String> {
    lab.honours(ticket, sender)?;
    offer.check(crate::now())
}
