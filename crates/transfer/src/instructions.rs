//! Adds file instructions and transfer tokens to the messages that a master sends to its workers and to other masters.

use std::sync::Arc;
use std::time::Duration;

use mutirao_auth::Secret;
use mutirao_state_machine::LinkId;
use mutirao_wire::command::{may_have_datasets, may_have_setup};
use mutirao_wire::files::{FileInstructions, INPUTS, folder_of};
use mutirao_wire::slots::{LoanSide, SlotMessage};
use mutirao_wire::time::Time;
use mutirao_wire::{Body, JobOrder, JobStatus};

use crate::Transfers;
use crate::transfer_token::{self, TransferToken};

impl Transfers<'_> {
    /// Adds file instructions or a transfer token to a message for a worker or another master, if it needs them.
    #[inline]
    pub fn add_files(&mut self, link: LinkId, body: &mut Body) {
        match body {
            // The core adds no instructions, so these have come from a borrower.
            Body::Job(order) if order.files.is_some() => self.substitute_token(Arc::make_mut(order)),
            Body::Job(order) => {
                if let Some(files) = self.file_instructions(order, None) {
                    Arc::make_mut(order).files = Some(Arc::new(files));
                }
            }
            Body::JobStop(stop) => self.expect_files_of(&stop.attempt, link),
            Body::Slots(message) => match &mut **message {
                SlotMessage::Stop { attempt, .. } => self.expect_files_of(attempt, link),
                SlotMessage::Run { order, .. } => order.files = self.file_instructions(order, Some(link)).map(Arc::new),
                SlotMessage::Hello(hello) if hello.side == LoanSide::Lender => {
                    hello.files = Some(
                        TransferToken::Parking(link.0, self.files.process_nonce.clone()).sign(self.transfer_key()),
                    );
                }
                // Create the transfer key now, although no token is signed yet. This lets the connection for file
                // transfers to the neighbour be opened before it is needed.
                SlotMessage::Hello(_) => _ = self.transfer_key(),
                _ => {}
            },
            _ => {}
        }
    }

    fn transfer_key(&self) -> &Secret {
        self.host.transfer_key().get_or_init(|| transfer_token::new_key(self.files.dir.as_ref()))
    }

    /// Builds the file instructions for an assignment. `to_lender` is the lender's link if the job will run on a
    /// borrowed slot.
    #[inline]
    fn file_instructions(&mut self, order: &JobOrder, to_lender: Option<LinkId>) -> Option<FileInstructions> {
        let view = self.host.view();
        let (set, mut job) = view.files_of(&order.attempt.job_id, self.now)?;
        // If the job is stored here but is not running, this master only holds its replica, and the assignment is for a
        // guest job on a lent slot. Its files must still come from the borrower.
        let successor_on = view.successor_on(&order.attempt);
        if job.status != JobStatus::Running && successor_on.is_none() {
            return None;
        }
        if let Some(worker) = successor_on {
            job.attempt = order.attempt.attempt;
            job.worker = Some(worker.clone());
        }
        let options = view.job_options(&job.job_id)?;
        let mut time_after_term = options.stop_grace_period();
        if let Some(worker) = view.speculating_worker(&order.attempt) {
            job.attempt = order.attempt.attempt;
            job.worker = Some(worker.clone());
            // Give a speculative attempt no time after SIGTERM: it saves no checkpoint, and a job may be waiting for
            // its slot.
            time_after_term = time_after_term.and(Some(Duration::ZERO));
        }
        // If the lender's session has just ended, the empty name keeps the token from passing for an own worker's.
        let lender = to_lender.map(|link| {
            let route = view.slots().and_then(|slots| slots.routes_to_lenders().find(|route| route.link == link));
            route.map(|route| route.partner.to_string()).unwrap_or_default()
        });
        let folder = folder_of(&job);
        let pass = TransferToken::Own(folder.clone(), lender).sign(self.transfer_key());
        // A worker keeps the caches of each user's private home, unless the job is a guest.
        let may_have_caches = to_lender.is_none();
        let mut files = FileInstructions {
            after: view.after_of(&job.job_id).is_some(),
            next: successor_on.is_none() && view.has_own_inputs(&job.job_id),
            checkpoint: options.checkpoint.clone(),
            stop_within: time_after_term,
            owner: (may_have_caches || may_have_setup(&order.params) || may_have_datasets(&order.params))
                .then(|| options.owner.clone().unwrap_or_default()),
            ..FileInstructions::new(set.clone(), folder, self.files.shared.sets.max_bytes, pass)
        };
        let has_directory = files.has_directory();
        // Only commands use a set without a directory, for the output that is too long for their result.
        if !has_directory && order.service.as_str() != "shell" {
            return None;
        }
        if files.checkpoint.is_some() {
            self.files.savers.on_assigned(&order.attempt);
        } else if has_directory && !files.after {
            let roots = self.files.shared.store.try_roots(files.set.as_str(), INPUTS);
            if (to_lender.is_some() || successor_on.is_some())
                && order.params.as_str().len() < mutirao_wire::MAX_JSON_BYTES / 2
            {
                files.listing = roots.as_ref().and_then(|all| self.files.shared.store.cached_listing(*all.last()?));
            }
            files.roots = roots.map(|roots| roots.iter().map(ToString::to_string).collect());
        }
        if to_lender.is_some() {
            self.files.relays.review_at = Time::ZERO;
            if has_directory {
                self.files.relays.record_job(self.now);
            }
        }
        Some(files)
    }

    /// Replaces the borrower's transfer token in a guest's assignment, so that its worker exchanges files through this
    /// master.
    fn substitute_token(&self, order: &mut JobOrder) {
        if let Some(files) = order.files.as_mut().map(Arc::make_mut)
            && let Some(borrower) = &files.scope
        {
            let borrower_token = std::mem::take(&mut files.pass);
            let token = TransferToken::Guest(files.folder.clone(), borrower.to_string(), borrower_token);
            files.pass = token.sign(self.transfer_key());
        }
    }
}
