//! Passes inputs to the core, and dispatches its outputs to the parts of the runtime that execute them.
//!
//! The core does some work only once for a *burst* of inputs, such as assigning jobs. `Input::Settle` ends a burst.
//!
//! A *plain heartbeat* is one that a connection's session answers by itself, without the core.
//!
//! ```text
//!   pass_input        a single input
//!   pass_in_burst     one of several inputs in this loop iteration; `end_burst` follows the last
//!   pass_result       the immediate result of the output being executed
//!   pass_deferred     the inputs queued with `CoreDriver::defer`
//! ```

use mutirao_core::{Input, SERVICES_LINK};
use mutirao_os::wall_clock;
use mutirao_state_machine::processes::{ProcessCommand, ProcessEvent, ProcessLaunch};
use mutirao_state_machine::{LinkId, LogLevel, Output, Run};
use mutirao_wire::time::Time;
use mutirao_wire::{Body, EventKind};

use super::in_process::IN_PROCESS_LINK;
use super::reactor::Reactor;
use crate::access::accounts;
use crate::limits::OUTPUTS_PER_INPUT;
use crate::web::queries::OWN_LINK;
use crate::work::instances::{FETCH_TIMEOUT, InputFetchOutcome};

/// Passing inputs to the core.
impl Reactor {
    /// Passes one input to the core, and executes the resulting outputs.
    pub(crate) fn pass_input(&mut self, input: Input) {
        self.pass_heartbeats();
        #[cfg(test)]
        self.core.inputs_seen.push(input.clone());
        self.scheduler.worked |= !matches!(input, Input::Tick);
        let begins_burst = matches!(input, Input::Message { .. } | Input::Request { .. } | Input::Finished { .. });
        self.core.node.handle(input, self.scheduler.now);
        if begins_burst {
            self.core.node.handle(Input::Settle, self.scheduler.now);
        }
        self.process_outputs();
    }

    /// Like [`Reactor::pass_input`], but postpones batched work, such as assigning jobs, until [`Reactor::end_burst`].
    #[inline(always)]
    pub(super) fn pass_in_burst(&mut self, input: Input) {
        self.pass_heartbeats();
        #[cfg(test)]
        self.core.inputs_seen.push(input.clone());
        self.core.node.handle(input, self.scheduler.now);
        self.core.is_in_burst = true;
        self.poller.expects_more = true;
        self.scheduler.worked = true;
        self.process_outputs();
    }

    /// Runs the work that the core postponed during a burst of inputs.
    pub(super) fn end_burst(&mut self) {
        while std::mem::take(&mut self.core.is_in_burst) {
            self.core.node.handle(Input::Settle, self.scheduler.now);
            self.process_outputs();
        }
    }

    /// Passes the core the immediate result of the output being executed. Any new outputs are left to the enclosing
    /// [`Reactor::perform_all`], which preserves their order.
    fn pass_result(&mut self, input: Input) {
        self.core.node.handle(input, self.scheduler.now);
        self.core.deadline = None;
    }

    /// Passes the deferred inputs to the core. Inputs deferred during this call wait for the next one.
    pub(super) fn pass_deferred(&mut self) {
        for input in std::mem::take(&mut self.core.deferred) {
            self.pass_input(input);
        }
    }

    /// Tells the core how many heartbeats the connections have answered by themselves. This is called before every
    /// other input, so the core's count stays current without an input for each heartbeat.
    #[inline]
    pub(super) fn pass_heartbeats(&mut self) {
        let count = std::mem::take(&mut self.core.heartbeats);
        if count > 0 {
            self.metrics.lines_received(count);
            self.metrics.lines_sent(count);
            self.core.node.handle(Input::HeartbeatsAnswered { count }, self.scheduler.now);
            self.process_outputs();
        }
    }

    pub(crate) fn pass_process_event(&mut self, process: u64, event: ProcessEvent) {
        let input = self.work.processes.on_event(process, event);
        self.pass_input(input);
    }

    /// Collects the writes and transfers that the core has accumulated in this loop iteration. This changes no timers,
    /// so the cached deadline stays valid and idle iterations need not recompute it.
    pub(super) fn collect_writes(&mut self) {
        self.end_burst();
        self.core.node.handle(Input::Settle, self.scheduler.now);
        self.perform_all();
    }

    /// Sends changes of shared values to the watchers that have buffer space. Called at the end of each loop iteration,
    /// after output has been written. Sending anything triggers another iteration.
    pub(super) fn serve_watchers(&mut self) {
        for link in self.core.view().watchers_behind() {
            let Some(slot) = self.sockets.connections.find(link) else { continue };
            while self.sockets.can_take_changes(slot) {
                self.core.node.handle(Input::WatcherWritable(link), self.scheduler.now);
                if !self.perform_all() {
                    break;
                }
            }
        }
    }

    /// The core's next deadline, which is cached until the next input.
    pub(super) fn core_deadline(&mut self) -> Time {
        self.end_burst();
        *self.core.deadline.get_or_insert_with(|| self.core.node.deadline().unwrap_or(Time::FAR))
    }
}

/// Executing the core's outputs.
impl Reactor {
    /// Executes the outputs of an input, and invalidates the cached deadline, which the input may have changed.
    fn process_outputs(&mut self) {
        self.perform_all();
        self.core.deadline = None;
    }

    /// Executes the core's pending outputs. Returns whether there were any.
    pub(super) fn perform_all(&mut self) -> bool {
        let mut count = 0;
        while let Some(output) = self.core.node.poll_output() {
            count += 1;
            debug_assert!(count < OUTPUTS_PER_INPUT, "endless outputs of the core: {output:?}");
            self.perform(output);
        }
        self.scheduler.worked |= count > 0;
        count > 0
    }

    pub(crate) fn perform(&mut self, mut output: Output) {
        if let Output::Send { link, message } | Output::Answer { link, message: Some(message), .. } = &mut output {
            self.complete_answer(*link, &mut message.body);
        }
        match output {
            Output::Send { link: OWN_LINK, message } => {
                _ = self.queries.take_answer(OWN_LINK, &message, self.scheduler.now)
            }
            Output::Send { link: IN_PROCESS_LINK, message } => self.observers.in_process.answer(message),
            Output::Send { link: SERVICES_LINK, message } => self.work.open_calls.answer(message),
            Output::Send { link, mut message } => {
                self.transfers(|transfers| transfers.add_files(link, &mut message.body));
                self.gate().send(link, &message);
            }
            Output::Answer {
                link,
                seq,
                message: Some(mutirao_wire::Message { id, body: Body::BatchAnswer(answer) }),
            } if !answer.sets.is_empty() || answer.lost.is_some() => self.finish_batch_answer(link, seq, id, answer),
            Output::Answer { link, seq, mut message } => self.gate().answer(link, seq, message.as_mut()),
            Output::Postpone { link, seq } => self.writer().postpone(link, seq),
            Output::Open { link, address, within } => {
                let refused = self.sockets.dial(link, address, within, self.poller.registry(), &mut self.scheduler);
                self.core.deferred.extend(refused);
            }
            Output::Close { link } => self.sockets.close_for_core(link, &mut self.scheduler),
            Output::Event(event) => {
                self.metrics.event(&event);
                // The other thread passes events on to an MQTT broker, whose clients have no known account.
                let is_private = self.access.authority.checks_accounts
                    && !accounts::is_public_event(event.kind)
                    && (event.kind == EventKind::JobEnded || self.core.view().has_commands());
                if !is_private {
                    self.observers.in_process.event(&event);
                }
                self.observers.event(*event);
            }
            Output::Log { level, text } => {
                let level = match level {
                    LogLevel::Warn => log::Level::Warn,
                    LogLevel::Info => log::Level::Info,
                    LogLevel::Debug => log::Level::Debug,
                };
                self.observers.log(level, text);
            }
            Output::Write { seq, write } => self.disk.write_job(seq, write, &mut self.core, &mut self.scheduler),
            Output::WriteGroup { seq, write } => self.disk.write_group(seq, write, &mut self.core),
            Output::Start(run) => self.start_run(*run),
            Output::StopRun { run } => {
                self.files.stop_transfers(run);
                self.work.stop(run);
            }
            Output::Taken { run, through } => self.work.ack_output(run, through),
            Output::Datagram { to, datagram } => self.datagrams.send_discovery(to, &datagram),
            Output::Report(report) => self.observers.report(report, self.core.view()),
            Output::Stopped => self.shutdown.on_node_stopped(&mut self.sockets, &mut self.scheduler),
            Output::Packet(to, packet) => {
                self.datagrams.send_packet(to, &packet, self.access.authority.secret.as_ref(), &mut self.metrics);
            }
            Output::StoreValues(batch) => {
                if let Some(stored) = self.disk.values.save(batch, self.core.view(), &self.scheduler) {
                    self.pass_result(stored);
                }
            }
            Output::DropWatcher(link) => {
                if let Some(slot) = self.sockets.connections.find(link) {
                    self.writer().disconnect_later(slot, "read the changes of shared values too slowly");
                }
            }
            Output::StoreCourseState(state) => self.disk.store_course_state(state, &self.scheduler),
            Output::StoreCredit(totals) => {
                self.disk.store_credit(totals);
                // The totals of lent slot time are saved repeatedly while guests run. Use the occasion to save the
                // list of guests too, so that it is recent after a crash.
                if self.access.batch_names.is_lab {
                    self.disk.store_guests(self.core.view());
                }
            }
            Output::ArchiveGroup => self.disk.archive_group(&self.scheduler),
            Output::CaughtUp => self.disk.record_caught_up(),
            Output::StoreExpectedMasters(expected) => {
                if let Some(store) = &mut self.disk.peers {
                    store.save(expected);
                }
            }
            Output::Process(process, command) => self.command_process(process, command),
            Output::RaiseLimits(run, timeout, memory) => {
                self.work.services.iter().for_each(|services| services.raise_limits(run, timeout, memory));
            }
            Output::Prefetch(order) => self.transfers(|transfers| transfers.prefetch_inputs(&order)),
            Output::PushFiles(push) => self.files.queue_push(*push),
            Output::LookUpInputs(jobs) => self.transfers(|transfers| transfers.look_up_inputs(&jobs)),
            Output::ReleaseFiles(set) => self.files.release(set),
        }
    }

    /// Fills in the fields of an answer that only the runtime knows.
    #[inline]
    fn complete_answer(&mut self, link: LinkId, body: &mut Body) {
        match body {
            Body::DoctorAnswer(answer) => {
                answer.clock = wall_clock();
                answer.secrets = self.access.authority.secret.iter().flat_map(|secret| secret.fingerprints()).collect();
                answer.udp = self.datagrams.why_no_gossip().unwrap_or(answer.udp);
            }
            Body::AppOrders(answer) => self.transfers(|transfers| transfers.add_tickets(answer)),
            Body::DiskAnswer(answer) => {
                answer.free = self.disk.free_bytes();
                answer.caches = self.observers.caches;
            }
            Body::ExpiryAnswer(answer) => {
                let with_callers = link == OWN_LINK || self.gate().may_read(link);
                answer.credentials = self.gate().lifetimes(with_callers, mutirao_wire::expiry::MAX_LISTED);
            }
            _ => {}
        }
    }

    fn start_run(&mut self, run: Run) {
        let id = run.run;
        if let Some(enforcer) = self.work.enforcer.as_ref().filter(|_| self.core.view().has_guests()) {
            enforcer.monitor_guests();
        }
        self.work.grant_resources(id, self.core.view());
        let Some(run) = self.transfers(|transfers| transfers.start_with_files(run)) else { return };
        if let Some(outcome) = self.work.run(run, &mut self.core) {
            self.pass_result(Input::Finished { run: id, outcome });
            self.core.is_in_burst = true;
        }
    }

    fn command_process(&mut self, process: u64, command: ProcessCommand) {
        let event = match command {
            ProcessCommand::Start(launch) => self.start_process(process, launch, self.scheduler.now + FETCH_TIMEOUT),
            command => self.work.processes.execute(process, command, &self.scheduler),
        };
        if let Some(event) = event {
            self.pass_result(Input::Process(process, event));
        }
    }

    /// Starts a process. Returns `None` if it must first wait for its inputs, whose fetch is retried until the time
    /// `until`.
    fn start_process(&mut self, process: u64, launch: Box<ProcessLaunch>, until: Time) -> Option<ProcessEvent> {
        let files = launch.spec.input.as_ref().and_then(|_| self.files.instance_dir(launch.fence));
        if launch.spec.input.is_none() || files.is_some() {
            return Some(self.work.processes.start(
                process,
                &launch,
                files.as_deref(),
                self.core.view(),
                &self.scheduler.mailbox,
            ));
        }
        let stop = self.work.processes.await_inputs(process, launch.clone(), until);
        let fetch = self.transfers(|transfers| transfers.fetch_for_instance(&launch, stop));
        let fence = launch.fence;
        self.scheduler.in_background(fetch, move |reactor, fetched| {
            let result = fetched.map(|directory| reactor.files.register_instance_dir(fence, directory));
            let event = match reactor.work.processes.on_inputs_fetched(
                process,
                result,
                reactor.core.view(),
                reactor.scheduler.now,
            ) {
                InputFetchOutcome::Retry(launch, until) => reactor.start_process(process, launch, until),
                InputFetchOutcome::Failed(event) => Some(event),
                InputFetchOutcome::Cancelled => None,
            };
            if let Some(event) = event {
                reactor.pass_process_event(process, event);
            }
        });
        None
    }
}
