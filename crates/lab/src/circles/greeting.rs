//! What two members tell each other in a request and in its answer, and what follows from it. No I/O happens here.
//!
//! Whoever gets through first calls the other from then on. If both do, the one with the lower fingerprint stops.

use mutirao_auth::fingerprint;
use mutirao_sorted::SortedMap;
use serde::{Deserialize, Serialize};

use super::lab::Lab;
use super::list::{MAX_LABS, Signed, Status, are_sound, is_fingerprint};
use super::stored::Note;
use crate::Outcome;
use crate::card::Card;
use crate::roster::{Inviter, Member, Role};

/// How often one lab can become a caller. Each end takes a place in the list of revoked tokens, which is limited.
const MAX_ADMISSIONS: u32 = 32;

/// What the sender has with the receiver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Stance {
    /// It does not call the receiver, but would.
    Open,
    Calls,
    Refuses,
    /// It wants no pair from this circle: they are invited neighbours, or one of them is no member.
    #[default]
    Apart,
}

/// The key `circle` of a request or an answer.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Greeting {
    pub(super) id: String,
    /// Of the sender's list.
    pub(super) digest: String,
    pub(super) list: Option<Signed>,
    pub(super) stance: Stance,
    /// The `joined` of a membership that the sender has given up.
    pub(super) left: Option<u64>,
    pub(super) addresses: Vec<String>,
    /// How often the sender has replaced its secret.
    pub(super) generation: u64,
    /// The members that the sender does not reach.
    pub(super) misses: Vec<String>,
    /// Those that do not reach it either.
    pub(super) without_port: Vec<String>,
    /// In an answer: what is known of the members that the asker misses.
    pub(super) sightings: SortedMap<String, Sighting>,
}

/// The last request of a third member.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Sighting {
    /// In milliseconds.
    pub age: u64,
    pub addresses: Vec<String>,
    pub misses_you: bool,
}

impl Greeting {
    /// Whether it can be stored. The list is checked when it is taken.
    pub(crate) fn is_sound(&self) -> bool {
        let are_labs = |labs: &[String]| labs.len() <= MAX_LABS && labs.iter().all(|lab| is_fingerprint(lab));
        are_sound(&self.addresses)
            && are_labs(&self.misses)
            && are_labs(&self.without_port)
            && self.sightings.values().all(|sighting| are_sound(&sighting.addresses))
    }
}

impl Lab {
    pub(super) fn stance(&self, id: &str, lab: &str) -> Stance {
        if self.refused_at(lab).is_some() {
            Stance::Refuses
        } else if !self.shares(id, lab) || self.roster.is_invited(lab) {
            Stance::Apart
        } else if self.roster.called(lab).is_some() {
            Stance::Calls
        } else {
            Stance::Open
        }
    }

    /// What this lab tells another one about a circle, without the list.
    pub(super) fn greeting(&self, id: &str, lab: &str) -> Greeting {
        let circle = self.circles.known.get(id);
        let members = |is_meant: fn(&Note) -> bool| {
            let notes = self.circles.notes.iter().filter(|(lab, note)| is_meant(note) && self.shares(id, lab));
            notes.map(|(lab, _)| lab.clone()).take(MAX_LABS).collect()
        };
        Greeting {
            id: id.to_owned(),
            digest: circle.map(|circle| circle.signed.digest.clone()).unwrap_or_default(),
            stance: self.stance(id, lab),
            left: circle.and_then(|circle| circle.left.get(&self.own).copied()),
            addresses: self.addresses(),
            generation: self.roster.generation.0,
            misses: members(|note| note.missed_since.is_some()),
            without_port: members(|note| note.has_no_port),
            ..Greeting::default()
        }
    }

    /// Takes what a lab that has proved its fingerprint says. Returns whether that lab is or was on the list.
    pub(super) fn hear(&mut self, lab: &str, greeting: &Greeting, now: u64) -> Outcome<bool> {
        let id = &greeting.id;
        if let Some(list) = &greeting.list {
            self.take_list(id, list)?;
        }
        let Some(circle) = self.circles.known.get_mut(id) else { return Ok(false) };
        let Some(entry) = circle.signed.list.labs.get(lab).cloned() else { return Ok(false) };
        if greeting.left == Some(entry.joined) {
            circle.note_left(lab, entry.joined);
        }
        if self.shares(id, lab) {
            let has_moved = entry.addresses != greeting.addresses;
            let note = self.circles.note(lab);
            note.addresses = if has_moved { greeting.addresses.clone() } else { Vec::new() };
            note.generation = greeting.generation;
            note.has_no_port = false;
            note.without_port.insert(id.clone(), greeting.without_port.clone());
            note.without_port.retain(|_, labs| !labs.is_empty());
            note.refuses = greeting.stance == Stance::Refuses;
            if note.refuses {
                self.roster.end_introduced(lab);
            }
            if has_moved && let Some(mut list) = self.own_list(id) {
                list.set(lab, Status::In, &greeting.addresses, now);
                if !list.is_overfull() {
                    self.publish(list)?;
                }
            }
        }
        self.settle(now)?;
        Ok(true)
    }

    /// Takes what an answer says about members that this master misses. It has been listening since `started`.
    pub(super) fn hear_of_others(&mut self, answer: &Greeting, started: u64, now: u64) {
        for (lab, sighting) in &answer.sightings {
            if self.shares(&answer.id, lab)
                && let Some(note) = self.circles.notes.get_mut(lab)
                && let Some(since) = note.missed_since
            {
                note.addresses.clone_from(&sighting.addresses);
                // An older report proves nothing, because the two labs may have been on at different times.
                note.has_no_port |= sighting.misses_you && now.saturating_sub(sighting.age) > since.max(started);
            }
        }
    }

    /// The name of a neighbour, and that of its circle. Two labs stay one pair however many circles they share.
    fn label(&self, id: &str, lab: &str) -> Option<(String, Option<String>)> {
        match self.roster.pair_with(lab) {
            Some((name, circle)) => Some((name.to_owned(), Some(circle?.to_owned()))),
            None => Some((self.circles.name_of(id, lab)?, Some(self.circles.names.get(id)?.clone()))),
        }
    }

    /// Decides whether the sender of a request is to call this lab, and returns its id as a member if so.
    /// `is_cut_off`: the calls of this lab no longer get through. `revoked`: the ids of revoked tokens.
    pub(super) fn let_call(
        &mut self,
        lab: &str,
        asked: &Greeting,
        is_cut_off: bool,
        revoked: &[String],
    ) -> Option<String> {
        match (self.stance(&asked.id, lab), asked.stance) {
            (Stance::Open, Stance::Open | Stance::Calls) => {}
            (Stance::Calls, Stance::Open | Stance::Calls) if is_cut_off => {}
            (Stance::Calls, Stance::Calls) if self.own.as_str() < lab => {}
            _ => return None,
        }
        let (name, circle) = self.label(&asked.id, lab)?;
        // All masters of this lab compute the same id. It is not the hash of a key, so nobody can claim it.
        let mut ids = (0..MAX_ADMISSIONS).map(|count| fingerprint(format!("{lab} {count}").as_bytes()));
        let id =
            ids.find(|id| !revoked.contains(id) && self.roster.members.get(id).is_none_or(|known| !known.revoked))?;
        let member = Member { name, role: Role::Neighbour, lab: Some(lab.to_owned()), circle, ..Member::default() };
        self.roster.members.entry(id.clone()).or_insert(member);
        self.roster.stop_calling(lab);
        Some(id)
    }

    /// Decides after an answer whether this lab calls its sender. `was_called`: that could call here before the request.
    pub(super) fn call(&mut self, lab: &str, answer: &Greeting, has_token: bool, was_called: bool) -> bool {
        let gives_way = self.own.as_str() < lab && self.roster.caller(lab).is_some();
        match self.stance(&answer.id, lab) {
            Stance::Calls if answer.stance == Stance::Calls && gives_way => self.roster.stop_calling(lab),
            // The two requests have crossed.
            Stance::Open if gives_way && !was_called => {}
            Stance::Open if has_token => {
                let Some((name, circle)) = self.label(&answer.id, lab) else { return false };
                let version = self.roster.inviters.get(lab).map_or(0, |earlier| earlier.version + 1);
                let card = Some(Card { fingerprint: lab.to_owned(), ..Card::default() });
                self.roster.inviters.insert(lab.to_owned(), Inviter { name, version, card, circle });
            }
            _ => {}
        }
        self.stance(&answer.id, lab) == Stance::Calls
    }
}
