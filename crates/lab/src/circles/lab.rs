//! The roster and the circles of a master in memory, and the rules that hold between them.
//!
//! Only [`Lab::load`] and [`Lab::save`] touch files. Every change ends with [`Lab::settle`], so no pair outlasts its
//! reason.

use std::{fs, io};

use super::list::{List, MAX_LAB_ADDRESSES, Signed, Status};
use super::now;
use super::stored::{Circles, Note, merge_names};
use crate::Outcome;
use crate::card::Card;
use crate::home::Home;
use crate::roster::Roster;

#[derive(Clone, Default)]
pub(super) struct Lab {
    /// Its fingerprint.
    pub own: String,
    /// The contents of `ca.pem` and `ca.key`.
    pub authority: (String, String),
    pub roster: Roster,
    pub circles: Circles,
}

/// Takes the circles of another master of the lab `own`, after its roster. The caller holds [`Home::edit`].
pub(crate) fn merge(home: &Home, own: &str, theirs: &Circles) -> Outcome<()> {
    Lab::change_locked(home, |lab| {
        // A master that is joining has not stored its card yet.
        lab.own = own.to_owned();
        lab.merge(theirs)
    })
}

impl Lab {
    pub(super) fn load(home: &Home) -> Outcome<Lab> {
        Ok(Lab {
            own: home.load::<Card>()?.fingerprint,
            authority: (home.read("ca.pem")?, home.read("ca.key")?),
            roster: home.load()?,
            circles: home.load()?,
        })
    }

    /// Stores what `action` does, unless that fails.
    pub(super) fn change<T>(home: &Home, action: impl FnOnce(&mut Lab) -> Outcome<T>) -> Outcome<T> {
        let _editing = home.edit()?;
        Lab::change_locked(home, action)
    }

    /// Like [`Lab::change`], for a caller that holds [`Home::edit`].
    pub(super) fn change_locked<T>(home: &Home, action: impl FnOnce(&mut Lab) -> Outcome<T>) -> Outcome<T> {
        let before = Lab::load(home)?;
        let mut lab = before.clone();
        let result = action(&mut lab)?;
        lab.settle(now())?;
        lab.save(home, &before)?;
        Ok(result)
    }

    fn save(&self, home: &Home, before: &Lab) -> Outcome<()> {
        if self.circles != before.circles {
            home.save(&self.circles)?;
        }
        if self.roster != before.roster {
            home.save(&self.roster)?;
        }
        for (lab, inviter) in &self.roster.inviters {
            if inviter.circle.is_some() && inviter.card.is_none() {
                let _: io::Result<()> = fs::remove_dir_all(home.of_neighbour(lab).0);
            }
        }
        Ok(())
    }

    /// Whether this lab is a member of a circle that has not ended.
    pub(super) fn is_in(&self, id: &str) -> bool {
        self.circles.known.get(id).is_some_and(|circle| {
            let list = &circle.signed.list;
            circle.has(&list.founder)
                && circle.has(&self.own)
                && (list.founder == self.own || list.labs[&self.own].joined == circle.consent)
        })
    }

    /// Whether this lab and another one are both members.
    pub(super) fn shares(&self, id: &str, lab: &str) -> bool {
        lab != self.own && self.is_in(id) && self.circles.known[id].has(lab)
    }

    /// The other members of a known circle.
    pub(super) fn others(&self, id: &str) -> Vec<&String> {
        let circle = &self.circles.known[id];
        circle.signed.list.labs.keys().filter(|lab| **lab != self.own && circle.has(lab)).collect()
    }

    /// Those of all its masters, the best of each first.
    pub(super) fn addresses(&self) -> Vec<String> {
        let masters = self.roster.masters();
        let ranked = (0..MAX_LAB_ADDRESSES).flat_map(|rank| masters.values().filter_map(move |all| all.get(rank)));
        ranked.take(MAX_LAB_ADDRESSES).cloned().collect()
    }

    /// When this lab has revoked another one, unless an invitation has undone that. 0 if only the roster shows it.
    pub(super) fn refused_at(&self, lab: &str) -> Option<u64> {
        match self.circles.verdicts.get(lab) {
            _ if self.roster.is_invited(lab) => None,
            Some(verdict) => verdict.is_refused.then_some(verdict.time),
            None => self.roster.was_invited(lab).then_some(0),
        }
    }

    /// A copy of the list of a circle, if this lab has founded that.
    pub(super) fn own_list(&self, id: &str) -> Option<List> {
        self.circles.known.get(id).map(|circle| &circle.signed.list).filter(|list| list.founder == self.own).cloned()
    }

    /// Signs a list of this lab, if it has changed.
    pub(super) fn publish(&mut self, list: List) -> Outcome<()> {
        if self.circles.known.get(&list.id()).is_none_or(|circle| circle.signed.list != list) {
            self.circles.put(Signed::new(list, &self.authority)?);
        }
        Ok(())
    }

    /// Takes a list that anybody has brought, if it is valid and has news. A founder also takes back what it has lost.
    pub(super) fn take_list(&mut self, id: &str, theirs: &Signed) -> Outcome<()> {
        let known = self.circles.known.get(id).map(|circle| &circle.signed);
        if known.is_some_and(|own| own.digest == theirs.digest || own.replaces(theirs)) || !theirs.is_valid_for(id) {
            return Ok(());
        }
        if known.map_or(theirs.list.founder == self.own, |own| theirs.replaces(own)) {
            self.circles.put(theirs.clone());
        } else if let Some(mut list) = self.own_list(id) {
            list.unite(&theirs.list);
            self.circles.put(Signed::new(list, &self.authority)?);
        }
        Ok(())
    }

    pub(super) fn merge(&mut self, theirs: &Circles) -> Outcome<()> {
        merge_names(&mut self.circles.names, &theirs.names);
        for (id, circle) in &theirs.known {
            let own = self.circles.known.entry(id.clone()).or_insert_with(|| circle.clone());
            own.consent = own.consent.max(circle.consent);
            circle.left.iter().for_each(|(lab, joined)| own.note_left(lab, *joined));
            merge_names(&mut own.names, &circle.names);
            self.take_list(id, &circle.signed)?;
        }
        for (lab, verdict) in &theirs.verdicts {
            let own = self.circles.verdicts.entry(lab.clone()).or_insert(*verdict);
            *own = *verdict.max(own);
        }
        for (lab, note) in &theirs.notes {
            let own = self.circles.note(lab);
            own.typed = own.typed.take().or(note.typed.clone());
        }
        Ok(())
    }

    /// Brings the lists of this lab up to date, and ends the pairs that no circle justifies any more.
    pub(super) fn settle(&mut self, now: u64) -> Outcome<()> {
        let lists: Vec<List> = self.circles.known.keys().filter_map(|id| self.own_list(id)).collect();
        for mut list in lists {
            let circle = &self.circles.known[&list.id()];
            for lab in circle.left.keys().filter(|lab| !circle.has(lab)) {
                list.set(lab, Status::Left, &[], now);
            }
            list.set(&self.own, Status::In, &self.addresses(), now);
            self.publish(list)?;
        }
        let pairs = self.roster.pairs().filter_map(|(lab, name, circle)| Some((lab, name, circle?)));
        let ended = pairs.filter(|(lab, name, circle)| !self.justifies(lab, name, circle));
        for lab in Vec::from_iter(ended.map(|(lab, ..)| lab.to_owned())) {
            self.roster.end_introduced(&lab);
        }
        self.circles.notes.retain(|_, note| *note != Note::default());
        Ok(())
    }

    fn justifies(&self, lab: &str, name: &str, circle_name: &str) -> bool {
        let Some((id, _)) = self.circles.names.iter().find(|(_, known)| *known == circle_name) else { return false };
        self.is_in(id)
            // Another master of this lab may have a list that this one cannot take yet.
            && (self.shares(id, lab) || !self.circles.known[id].signed.list.labs.contains_key(lab))
            && self.circles.name_of(id, lab).as_deref() == Some(name)
            && !self.roster.is_invited(lab)
            && self.refused_at(lab).is_none()
    }
}
