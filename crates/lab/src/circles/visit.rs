//! Greets another member, and stores what that brings. No lock is held while a request is under way.

use std::thread;

use mutirao_auth::nonce;
use mutirao_wire::Address;

use super::greeting::Greeting;
use super::lab::Lab;
use super::now;
use super::overview::PairState;
use crate::admission::{Answer, Request};
use crate::card::Card;
use crate::contacts::{About, VERSION};
use crate::home::Home;
use crate::{CredentialError, Outcome};

/// A greeting and its result.
pub(super) struct Visit {
    /// Of the circle.
    pub id: String,
    /// For the other lab, with the routes that have worked.
    pub card: Card,
    /// Whether that lab could call this one before.
    was_called: bool,
    pub answer: Result<Answer, CredentialError>,
}

impl Lab {
    pub(super) fn request(&self, greeting: Greeting) -> Request {
        Request {
            about: About { version: VERSION.to_owned(), ..About::default() },
            authority_files: Some(self.authority.clone()),
            circle: Some(greeting),
            ..Request::default()
        }
    }

    /// Where a lab on the list may be.
    pub(super) fn addresses_of(&self, id: &str, lab: &str) -> Vec<String> {
        let noted = self.circles.notes.get(lab).into_iter().flat_map(|note| note.typed.iter().chain(&note.addresses));
        noted.chain(&self.circles.known[id].signed.list.labs[lab].addresses).cloned().collect()
    }
}

/// A card with all known ways to a lab on the list.
pub(super) fn card_for(home: &Home, lab: &Lab, id: &str, other: &str) -> Card {
    let mut card = Card { fingerprint: other.to_owned(), ..home.of_neighbour(other).load().unwrap_or_default() };
    if card.key.is_empty() {
        card.key = nonce();
    }
    card.masters.insert(String::new(), lab.addresses_of(id, other));
    card
}

/// Greets the lab of a card, and brings it the list if it needs that.
pub(super) fn make(lab: &Lab, id: &str, mut card: Card) -> Visit {
    let other = card.fingerprint.clone();
    let own = &lab.circles.known[id].signed;
    let greet = |card: &mut Card, master: Option<&str>, brings_list: bool| {
        let greeting = Greeting { list: brings_list.then(|| own.clone()), ..lab.greeting(id, &other) };
        card.ask(master, &lab.request(greeting))
    };
    // A lab that has not met this one has seldom heard of it.
    let is_new = lab.state_of(&other) == PairState::Unreached;
    let mut answer = greet(&mut card, None, is_new);
    let lacks_list = match &answer {
        Ok(Answer { circle: Some(Greeting { list: Some(theirs), .. }), .. }) => !theirs.replaces(own),
        Err(CredentialError::Refused(_)) => true,
        _ => false,
    };
    if lacks_list && !is_new {
        answer = greet(&mut card, None, true).or(answer);
    }
    if let Some(answer) = answer.as_ref().ok().filter(|answer| answer.files.contains_key("token")) {
        // This finds the routes to its other masters.
        for master in answer.masters.keys().filter(|master| **master != answer.master) {
            let _: Result<Answer, _> = greet(&mut card, Some(master), is_new || lacks_list);
        }
    }
    Visit { id: id.to_owned(), card, was_called: lab.roster.caller(&other).is_some(), answer }
}

/// Stores several results with one change of the roster. This master has been listening since `started`.
pub(super) fn store(home: &Home, visits: &[Visit], started: u64) -> Outcome<()> {
    Lab::change(home, |lab| visits.iter().try_for_each(|visit| take(home, lab, visit, started)))
}

fn take(home: &Home, lab: &mut Lab, visit: &Visit, started: u64) -> Outcome<()> {
    let other = &visit.card.fingerprint;
    let note = lab.circles.note(other);
    let is_missed = matches!(visit.answer, Err(CredentialError::Unreached(_)));
    note.missed_since = is_missed.then(|| note.missed_since.unwrap_or_else(now));
    let Ok(Answer { circle: Some(greeting), files, .. }) = &visit.answer else { return Ok(()) };
    if greeting.id != visit.id || !lab.hear(other, greeting, now())? {
        return Ok(());
    }
    lab.hear_of_others(greeting, started, now());
    let credentials = files.get("ca.pem").zip(files.get("token"));
    if lab.call(other, greeting, credentials.is_some(), visit.was_called)
        && let Some((authority, token)) = credentials
    {
        // The next greeting brings all this again, so a newcomer need not wait for the disk hundreds of times.
        let theirs = home.of_neighbour(other);
        mutirao_os::create_scratch_dir(&theirs.0)?;
        theirs.write_unsynced("ca.pem", authority)?;
        theirs.write_unsynced("token", token)?;
        theirs.save_unsynced(&visit.card)?;
        theirs.write_unsynced("answered", &crate::now().to_string())?;
    }
    Ok(())
}

/// Greets the labs of these cards side by side. Returns those that have answered.
pub(super) fn all(home: &Home, id: &str, cards: Vec<Card>) -> Outcome<Vec<String>> {
    let lab = &Lab::load(home)?;
    let visits: Vec<Visit> = thread::scope(|scope| {
        let threads = Vec::from_iter(cards.into_iter().map(|card| scope.spawn(move || make(lab, id, card))));
        threads.into_iter().filter_map(|thread| thread.join().ok()).filter(|visit| visit.answer.is_ok()).collect()
    });
    store(home, &visits, now())?;
    Ok(visits.into_iter().map(|visit| visit.card.fingerprint).collect())
}

/// Remembers an address for the member of a circle that answers there. Returns whether one does.
pub fn learn(home: &Home, address: &Address) -> Outcome<bool> {
    let lab = Lab::load(home)?;
    let card = |other: &String| {
        let masters = [(String::new(), vec![address.to_string()])].into();
        Card { fingerprint: other.clone(), key: nonce(), masters, ..Card::default() }
    };
    for id in lab.circles.known.keys().filter(|id| lab.is_in(id)) {
        if let Some(other) = all(home, id, lab.others(id).into_iter().map(card).collect())?.first() {
            return Lab::change(home, |lab| {
                lab.circles.note(other).typed = Some(address.to_string());
                Ok(true)
            });
        }
    }
    Ok(false)
}
