//! CONTROL: an operator drains, resumes or releases one worker. A refusal changes nothing.

use std::collections::BTreeSet;

use super::Node;
use crate::core::LogLevel;
use crate::core::links::Reply;
use crate::time::Time;
use crate::wire::{Body, Control, ControlAction, ControlAnswer, ErrorAnswer, ErrorCode, MAX_QUOTE, ServerId, quote};

const TASK: &str = "CONTROL";

impl Node {
    pub(super) fn control(&mut self, reply: &Reply, control: &Control, now: Time) {
        let refusal = self.stopped.then(|| Self::stopping(TASK)).or_else(|| self.not_a_master(TASK));
        match refusal.map_or_else(|| self.apply_control(control, now), Err) {
            Ok(answer) => {
                self.log(LogLevel::Info, format!("worker {}", answer.detail));
                self.decisions.note(answer.worker.to_string(), answer.detail.clone(), now);
                self.reply(reply, Body::ControlAnswer(Box::new(answer)));
            }
            Err(error) => self.reply_error(reply, error),
        }
    }

    fn apply_control(&mut self, control: &Control, now: Time) -> Result<ControlAnswer, ErrorAnswer> {
        let worker = self.find_worker(&control.worker)?;
        let loans = self.loans.as_mut();
        let outcome = match control.action {
            ControlAction::Drain => {
                self.farm.set_drained(&worker, true);
                Ok(match loans.and_then(|loans| loans.call_home(&worker, "an operator has drained it", now)) {
                    Some(Ok(_)) => "is drained: it is called home, and gets no jobs there",
                    Some(Err(_)) => "is drained once it is home: its borrower does not understand recalls",
                    None if self.farm.is_borrowed(&worker) == Some(true) => {
                        "is drained until it is sent home: it finishes its jobs, and gets no new ones here"
                    }
                    None => "is drained: it finishes its jobs, and gets no new ones",
                })
            }
            ControlAction::Resume if self.farm.drained().any(|id| *id == worker) => {
                self.farm.set_drained(&worker, false);
                Ok("is resumed: it may get jobs again")
            }
            ControlAction::Resume => Err("was not drained at this master"),
            ControlAction::Release => {
                let why = "an operator has released it";
                let ended = loans
                    .and_then(|it| it.call_home(&worker, why, now).or_else(|| it.dismiss(&worker, why, now).map(Ok)));
                ended.unwrap_or(Err("is neither lent nor borrowed"))
            }
        };
        let name = self.farm.name_of(&worker);
        match outcome {
            Ok(what) => Ok(ControlAnswer { detail: format!("{name} {what}"), worker }),
            Err(why) => Err(ErrorAnswer::new(TASK, ErrorCode::WrongState, format!("{name} {why}"))),
        }
    }

    /// Finds a worker that is here, on loan or drained, by its id, its short id or its name.
    fn find_worker(&self, word: &ServerId) -> Result<ServerId, ErrorAnswer> {
        let on_loan = || self.loans.iter().flat_map(|loans| loans.lent().chain(loans.guests())).map(|(id, _)| id);
        let current = || self.farm.ids().chain(on_loan());
        if current().chain(self.farm.drained()).any(|id| id == word) {
            return Ok(word.clone());
        }
        let fits = |id: &&ServerId| [id.tag(), self.farm.name_of(id)].contains(&word.as_str());
        let mut found: BTreeSet<&ServerId> = current().filter(fits).collect();
        // A drained worker that is gone must not hide its successor of the same name.
        if found.is_empty() {
            found.extend(self.farm.drained().filter(fits));
        }
        let word = quote(word.as_str(), MAX_QUOTE);
        let (code, detail) = match (found.first(), found.len()) {
            (None, _) => (ErrorCode::NotFound, format!("no worker `{word}` is known here; WORKERS lists them")),
            (Some(&only), 1) => return Ok(only.clone()),
            (_, count) => {
                let ids = found.iter().take(2).map(|id| id.as_str()).collect::<Vec<_>>().join(" or ");
                (ErrorCode::BadField, format!("{count} workers are called `{word}`; expected an id, such as {ids}"))
            }
        };
        Err(ErrorAnswer { retry: false, ..ErrorAnswer::new(TASK, code, detail) })
    }
}
