//! Adds file instructions and transfer tokens to the messages that a master sends to its workers and to other masters.

use std::sync::Arc;
use std::time::Duration;

use mutirao_auth::Secret;
use mutirao_os::wall_clock;
use mutirao_state_machine::LinkId;
use mutirao_wire::command::{may_have_datasets, may_have_setup};
use mutirao_wire::files::{FileInstructions, INPUTS, attempt_of, folder_of};
use mutirao_wire::slots::{LoanSide, SlotMessage};
use mutirao_wire::time::Time;
use mutirao_wire::{Body, JobOrder, JobStatus, ServerId};

use crate::transfer_token::{self, TransferToken};
use crate::{HOUR, Transfers};

impl Transfers<'_> {
    /// Adds file instructions or a transfer token to a message for a worker or another master, if it needs them.
    #[inline]
    pub fn add_files(&mut self, link: LinkId, body: &mut Body) {
        match body {
            Body::Job(order) => match self.file_instructions(order, None) {
                Some(files) => files.wrap(Arc::make_mut(order)),
                None if FileInstructions::may_be_in(&order.service, &order.params) => {
                    self.rewrite_guest_assignment(Arc::make_mut(order))
                }
                None => {}
            },
            Body::JobStop(stop) => self.expect_files_of(&stop.attempt, link),
            Body::Slots(message) => match &mut **message {
                SlotMessage::Stop { attempt, .. } => self.expect_files_of(attempt, link),
                SlotMessage::Run { order, .. } => match self.file_instructions(order, Some(link)) {
                    Some(files) => files.wrap(order),
                    // The job has no files, so any file instructions in its parameters came from a client. Remove them.
                    None => _ = FileInstructions::change(order, |_| false),
                },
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
        let mut files = FileInstructions {
            set: set.to_string(),
            folder: folder_of(&job),
            service: order.service.to_string(),
            max_bytes: self.files.shared.sets.max_bytes,
            after: view.after_of(&job.job_id).is_some(),
            next: successor_on.is_none() && view.has_own_inputs(&job.job_id),
            preparing: mutirao_wire::command::ImpliedNeeds::of_command(&order.params).setup,
            traffic: true,
            checkpoint: options.checkpoint.clone(),
            stop_within_ms: time_after_term.map(|time| time.as_millis() as u64),
            owner: (may_have_setup(&order.params) || may_have_datasets(&order.params))
                .then(|| options.owner.clone().unwrap_or_default()),
            ..FileInstructions::default()
        };
        let has_directory = files.has_directory();
        if files.checkpoint.is_some() {
            self.files.savers.on_assigned(&order.attempt);
        } else if has_directory && !files.after {
            let roots = self.files.shared.store.try_roots(&files.set, INPUTS);
            if (to_lender.is_some() || successor_on.is_some())
                && order.params.as_str().len() < mutirao_wire::MAX_JSON_BYTES / 2
            {
                files.listing = roots.as_ref().and_then(|all| self.files.shared.store.cached_listing(*all.last()?));
            }
            files.roots = roots.map(|roots| roots.iter().map(ToString::to_string).collect());
        }
        let route = to_lender.and_then(|link| view.slots()?.routes_to_lenders().find(|route| route.link == link));
        let lender = route.filter(|route| route.token.is_some()).map(|route| route.partner.to_string());
        if lender.is_some() {
            self.files.relays.review_at = Time::ZERO;
            if has_directory {
                self.files.relays.record_job(self.now);
            }
        }
        let is_protected = self.host.authority().secret.is_some();
        let key = self.transfer_key();
        let expires = (wall_clock() + order.timeout + HOUR).as_secs();
        files.ticket = is_protected.then(|| key.ticket(&files.set, &files.folder, expires));
        // Lenders running older releases get no token: their workers fetch plain files directly from this master.
        files.pass = (to_lender.is_none() || lender.is_some())
            .then(|| TransferToken::Own(files.folder.clone(), lender).sign(key));
        Some(files)
    }

    /// Rewrites a guest job's file instructions, so that its worker exchanges files through this master. If the job is
    /// not a guest, any file instructions in it came from a client, and are removed.
    fn rewrite_guest_assignment(&mut self, order: &mut JobOrder) {
        let attempt = order.attempt.clone();
        let key = self.transfer_key().clone();
        let slots = self.host.view().slots();
        let is_guest = |files: &FileInstructions| {
            let borrower = files.scope.as_deref().and_then(ServerId::new);
            borrower.zip(slots).is_some_and(|(borrower, slots)| slots.is_guest_of(&borrower, &attempt))
        };
        let with_own_token = |files: &mut FileInstructions| {
            let borrower_token = files.pass.take().filter(|_| attempt_of(&files.folder).as_ref() == Some(&attempt));
            let both = borrower_token.zip(files.scope.clone());
            files.pass = both.map(|(borrower_token, borrower)| {
                TransferToken::Guest(files.folder.clone(), borrower, borrower_token).sign(&key)
            });
            is_guest(files)
        };
        if !FileInstructions::change(order, with_own_token) {
            // Without a transfer token, the worker contacts the borrower directly.
            FileInstructions::change(order, |files| {
                files.pass = None;
                is_guest(files)
            });
        }
    }
}
