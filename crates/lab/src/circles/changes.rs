//! What the owner of a lab does about circles.
//!
//! Leaving and removing tell all members that can be reached before they return, because the machine may be switched
//! off next. The others hear it later.

use mutirao_auth::fingerprint;
use serde::{Deserialize, Serialize};

use super::greeting::{Greeting, Stance};
use super::lab::Lab;
use super::list::{List, Signed, Status};
use super::overview::CircleView;
use super::{now, visit};
use crate::Outcome;
use crate::admission::Request;
use crate::card::Card;
use crate::home::Home;
use crate::roster::Roster;

/// What makes an invitation one to a circle.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Ticket {
    /// Of the circle.
    pub id: String,
    /// It undoes only revocations from before this time.
    made: u64,
}

/// Where an invitation to a circle is stored. An earlier release would admit an ordinary neighbour if it found it.
pub fn offer_key(secret: &str) -> String {
    format!("circle-{}", fingerprint(secret.as_bytes()))
}

/// Founds a circle, unless this lab has done that. Fails if the name is that of another founder's circle. The caller
/// holds [`Home::edit`].
pub fn found(home: &Home, name: &str) -> Outcome<Ticket> {
    Lab::change_locked(home, |lab| lab.found(name, now()))
}

/// Uses the `secret` of an invitation at the master on the `card`, which has answered it with `offered`.
pub fn join(home: &Home, mut card: Card, secret: &str, offered: &Greeting) -> Outcome<CircleView> {
    let before = Lab::load(home)?;
    let id = &offered.id;
    let founder = card.fingerprint.clone();
    let known = before.circles.known.get(id).map(|circle| &circle.signed);
    if known.is_some_and(|signed| signed.list.founder != founder) {
        Err("the invitation does not come from the founder of its circle")?;
    }
    let greeting = Greeting { list: known.cloned(), ..before.greeting(id, &founder) };
    let request =
        Request { invitation: secret.to_owned(), name: before.roster.name.clone(), ..before.request(greeting) };
    let mut answer = card.ask(None, &request)?.circle.unwrap_or_default();
    let signed = answer.list.take().filter(|signed| signed.is_valid_for(id) && signed.list.founder == founder);
    let signed = signed.ok_or("the founder has sent no valid list of the circle")?;
    Lab::change(home, |lab| {
        lab.enter(signed)?;
        lab.reconcile(&founder, answer.stance, now());
        lab.circles.note(&founder).typed = card.routes.values().next().cloned();
        Ok(lab.view(id))
    })
}

/// Leaves a circle. If this lab has founded it, the circle ends for all.
pub fn leave(home: &Home, circle: &CircleView) -> Outcome<()> {
    change_and_tell(home, &circle.id, &|lab| lab.leave(&circle.id, now()))
}

/// Takes a member off the list of a circle that this lab has founded.
pub fn remove(home: &Home, circle: &CircleView, member: &str) -> Outcome<()> {
    change_and_tell(home, &circle.id, &|lab| lab.remove(&circle.id, member, now()))
}

/// Keeps all circles from introducing the labs in `ended`, and `other`.
pub fn refuse(home: &Home, ended: &Roster, other: Option<&str>) -> Outcome<()> {
    Lab::change(home, |lab| {
        // A member that has left by itself could otherwise return with the same invitation.
        let callers = ended.members.values().filter(|member| !member.revoked || member.circle.is_some());
        let labs = callers.filter_map(|member| member.lab.as_ref()).chain(ended.inviters.keys());
        labs.map(String::as_str).chain(other).for_each(|refused| lab.circles.decide(refused, true, now()));
        Ok(())
    })
}

fn change_and_tell(home: &Home, id: &str, change: &dyn Fn(&mut Lab) -> Outcome<()>) -> Outcome<()> {
    // The change drops the addresses of those who depart.
    let before = Lab::load(home)?;
    let cards = before.others(id).into_iter().map(|other| visit::card_for(home, &before, id, other)).collect();
    Lab::change(home, change)?;
    visit::all(home, id, cards).map(drop)
}

impl Lab {
    pub(super) fn found(&mut self, name: &str, now: u64) -> Outcome<Ticket> {
        let new = List { founder: self.own.clone(), name: name.to_owned(), ..List::default() };
        let mut list = match self.circles.names.iter().find(|(_, known)| *known == name) {
            Some((id, _)) => self.own_list(id).ok_or_else(|| {
                let founder = self.view(id).founder;
                format!(
                    "only {founder}, the founder, invites to {name}; a circle of your own needs another name. \
                    If the founder is lost for good, found such a circle and invite the other members to it"
                )
            })?,
            None => self.own_list(&new.id()).unwrap_or(new),
        };
        if list.member(&self.own).is_none() {
            list.add(&self.own, &self.roster.name, self.addresses(), now);
        }
        // The clock may have been set back, or be behind that of another master.
        let verdicts = self.circles.verdicts.values().map(|verdict| verdict.time);
        let made = list.labs.values().map(|entry| entry.changed).chain(verdicts).fold(now, u64::max).saturating_add(1);
        let id = list.id();
        self.publish(list)?;
        Ok(Ticket { id, made })
    }

    /// Fails if the circle has ended, or the `joiner` was revoked, since the invitation was made.
    pub(super) fn honours(&self, ticket: &Ticket, joiner: Option<&str>) -> Result<(), &'static str> {
        let list = self.own_list(&ticket.id).unwrap_or_default();
        if list.member(&self.own).is_none_or(|founder| founder.joined > ticket.made) {
            return Err("the circle has ended");
        }
        let Some(joiner) = joiner else { return Ok(()) };
        let removal = list.labs.get(joiner).filter(|entry| entry.status == Status::Removed);
        if removal.map(|entry| entry.changed).max(self.refused_at(joiner)) >= Some(ticket.made) {
            return Err("the founder has revoked this lab since it made the invitation");
        }
        Ok(())
    }

    /// Puts a lab on a list of this one, unless it is there. Returns false if there is no room.
    pub(super) fn enrol(&mut self, id: &str, lab: &str, name: &str, addresses: &[String], now: u64) -> Outcome<bool> {
        let mut list = self.own_list(id).ok_or("only the founder admits members")?;
        if list.member(lab).is_none() {
            list.add(lab, name, addresses.to_vec(), now);
            if list.is_overfull() {
                return Ok(false);
            }
        }
        self.publish(list).map(|()| true)
    }

    /// Agrees to the membership of this lab in a valid list.
    pub(super) fn enter(&mut self, signed: Signed) -> Outcome<()> {
        let joined = signed.list.member(&self.own).ok_or("the founder has not put this lab on its list")?.joined;
        let known = self.circles.known.get(&signed.list.id()).map(|circle| &circle.signed);
        let newest = known.filter(|known| known.replaces(&signed)).cloned().unwrap_or(signed);
        self.circles.put(newest).consent = joined;
        Ok(())
    }

    /// An invitation undoes revocations between the founder and the joiner. `theirs`: the other's stance before it.
    pub(super) fn reconcile(&mut self, lab: &str, theirs: Stance, now: u64) {
        if theirs == Stance::Refuses {
            // What is left of the pair that the other one has ended would be in the way of a new one.
            self.roster.part_from(lab);
        }
        if self.refused_at(lab).is_some() {
            self.circles.decide(lab, false, now);
        }
        self.circles.note(lab).refuses = false;
    }

    pub(super) fn leave(&mut self, id: &str, now: u64) -> Outcome<()> {
        if let Some(mut list) = self.own_list(id) {
            self.circles.known[id].signed.list.labs.keys().for_each(|lab| list.set(lab, Status::Left, &[], now));
            self.publish(list)?;
        } else if let Some(circle) = self.circles.known.get_mut(id) {
            circle.note_left(&self.own, circle.consent);
        }
        Ok(())
    }

    pub(super) fn remove(&mut self, id: &str, lab: &str, now: u64) -> Outcome<()> {
        let mut list = self.own_list(id).ok_or("only the founder removes members")?;
        list.set(lab, Status::Removed, &[], now);
        if !self.roster.is_invited(lab) {
            self.circles.decide(lab, true, now);
        }
        self.publish(list)
    }
}
