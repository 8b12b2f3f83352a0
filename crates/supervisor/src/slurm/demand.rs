//! A login node asks each master how many allocations its waiting jobs would fill. The question is a field of
//! `POST /lab`, so it finds its route and proves the membership as a renewal does.

use std::time::{Duration, Instant};

use mutirao_core::{Announcement, Backlog, Prospect};
use mutirao_lab::admission::Request;
use mutirao_lab::card::Card;
use mutirao_lab::contacts::About;
use mutirao_lab::home::Home;
use mutirao_lab::renewal::current_card;
use mutirao_lab::roster::{Role, Roster};
use mutirao_lab::{CredentialError, Outcome};
use mutirao_runtime::inside::Controls;
use mutirao_sorted::SortedMap;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::machine::Machine;

/// A master that has not answered is left alone for this many times as long as the attempt took.
const REST_FACTOR: u32 = 5;

/// The default offers nothing.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Question {
    /// The first kind of allocation, and the others.
    pub(super) prospect: Prospect,
    pub(super) further: Vec<Prospect>,
    /// How things stand with Slurm, for those whose jobs wait.
    pub(super) news: String,
    /// The names of the workers in its allocations.
    pub(super) workers: Vec<String>,
}

/// Why no master has answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(super) enum Silence {
    #[error("no master answers")]
    Unreached,
    #[error("no allocation is requested until a master is upgraded to a release with --slurm")]
    TooOld,
    #[error("the lab has revoked this machine, so it has no allocations")]
    Revoked,
}

/// The answers, by the ids of their masters.
pub(super) type Backlogs = SortedMap<String, Backlog>;

/// The card of a login node, with which it can also ask its own master.
pub(super) fn card_of(home: &Home, machine: &Machine) -> Outcome<Card> {
    let mut card = current_card(home, machine.role)?;
    if machine.role == Role::Master {
        card.routes.insert(card.id(), machine.local_address().to_string());
    }
    Ok(card)
}

/// Keeps a master that is switched off from slowing down the others.
#[derive(Default)]
pub(super) struct Masters {
    resting_until: SortedMap<String, Instant>,
}

impl Masters {
    pub(super) fn ask(
        &mut self,
        home: &Home,
        machine: &Machine,
        question: &Question,
    ) -> Outcome<Result<Backlogs, Silence>> {
        let card = card_of(home, machine)?;
        let request = Request { about: About::of(home), slurm: Some(json!(question)), ..Request::default() };
        let mut backlogs = Backlogs::new();
        let mut silence = Silence::Unreached;
        self.resting_until.retain(|_, until| *until > Instant::now());
        for id in card.masters.keys() {
            if self.resting_until.contains_key(id) {
                continue;
            }
            let began = Instant::now();
            match card.clone().ask(Some(id), &request).map(|answer| answer.slurm) {
                Ok(Some(backlog)) => _ = backlogs.insert(id.clone(), serde_json::from_value(backlog)?),
                Ok(None) => silence = silence.max(Silence::TooOld),
                Err(CredentialError::Revoked) => silence = Silence::Revoked,
                Err(_) => {
                    let rest = (began.elapsed() * REST_FACTOR).min(Duration::from_secs(60));
                    self.resting_until.insert(id.clone(), Instant::now() + rest);
                }
            }
        }
        Ok(if backlogs.is_empty() { Err(silence) } else { Ok(backlogs) })
    }
}

/// Tells the masters to expect no more workers. Those that do not hear it stop after a while.
pub(super) fn withdraw(home: &Home, machine: &Machine) {
    let _: Outcome<_> = Masters::default().ask(home, machine, &Question::default());
}

/// The master's answer to the admitted member with this id. `None` without a question, or if it may add no workers.
pub(crate) fn answer(home: &Home, id: &str, body: &Value, controls: &Controls) -> Option<Value> {
    let Question { prospect, further, news, workers } = Question::deserialize(body.get("slurm")?).ok()?;
    let member = home.load::<Roster>().ok()?.members.remove(id).filter(|member| member.role >= Role::Worker)?;
    let prospects = [prospect].into_iter().chain(further).take(super::MAX_KINDS).collect();
    let announcement = Announcement { member: member.name, prospects, news };
    Some(json!(controls.expect_workers(announcement, workers).unwrap_or_default()))
}
