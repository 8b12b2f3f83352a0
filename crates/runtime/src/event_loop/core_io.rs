//! Passes inputs to the core, and routes its outputs to the parts that carry them out.
//!
//! The core does some work only once for a *burst* of inputs, such as assigning jobs. `CoreInput::Settle` ends a burst.
//!
//! ```text
//!   pass_input        an input that comes alone
//!   pass_core_input   the same for the rarer inputs, which the published `Input` lacks
//!   pass_in_burst      an input that others may follow in this turn;  end_burst: none follows
//!   pass_result       the result of the output that is being carried out, if it is known at once
//!   pass_deferred     the inputs that parts have left with `CoreDriver::defer`
//! ```

use mutirao_core::{CoreInput, CoreOutput, SERVICES_LINK};
use mutirao_group::apps::{Launch, ProcessNews, ProcessOrder};
use mutirao_os::wall_clock;
use mutirao_state_machine::{Input, LinkId, LogLevel, Output, Run};
use mutirao_wire::Body;
use mutirao_wire::time::Time;

use super::inside::INSIDE_LINK;
use super::reactor::Reactor;
use crate::limits::OUTPUTS_PER_INPUT;
use crate::web::questions::OWN_LINK;
use crate::work::instances::{FETCH_WITHIN, Fetched};

/// Inputs.
impl Reactor {
    /// Passes one input to the core, and carries out the resulting outputs.
    pub(crate) fn pass_input(&mut self, input: Input) {
        self.pass_heartbeats();
        #[cfg(test)]
        self.core.heard.push(input.clone());
        self.scheduler.worked |= !matches!(input, Input::Tick);
        let begins_burst = matches!(input, Input::Message { .. } | Input::Request { .. } | Input::Finished { .. });
        self.core.node.handle(input.into(), self.scheduler.now);
        if begins_burst {
            self.core.node.handle(CoreInput::Settle, self.scheduler.now);
        }
        self.carry_out();
    }

    /// Like [`Reactor::pass_input`], for an input that [`Input`] lacks.
    pub(crate) fn pass_core_input(&mut self, input: CoreInput) {
        self.scheduler.worked = true;
        self.core.node.handle(input, self.scheduler.now);
        self.carry_out();
    }

    /// Like [`Reactor::pass_input`], but the core postpones what it does once for a burst until [`Reactor::end_burst`].
    #[inline(always)]
    pub(super) fn pass_in_burst(&mut self, input: Input) {
        self.pass_heartbeats();
        #[cfg(test)]
        self.core.heard.push(input.clone());
        self.core.node.handle(input.into(), self.scheduler.now);
        self.core.is_in_burst = true;
        self.poller.expects_more = true;
        self.scheduler.worked = true;
        self.carry_out();
    }

    /// Has the core do the work that it has postponed during a burst.
    pub(super) fn end_burst(&mut self) {
        while std::mem::take(&mut self.core.is_in_burst) {
            self.core.node.handle(CoreInput::Settle, self.scheduler.now);
            self.carry_out();
        }
    }

    /// Passes the result of the output that is being carried out. The outputs that follow from it are left to the
    /// running [`Reactor::perform_all`], so that they stay behind the earlier ones.
    fn pass_result(&mut self, input: CoreInput) {
        self.core.node.handle(input, self.scheduler.now);
        self.core.deadline = None;
    }

    /// Passes the deferred inputs. Those that are deferred meanwhile wait for the next call.
    pub(super) fn pass_deferred(&mut self) {
        for input in std::mem::take(&mut self.core.deferred) {
            self.pass_input(input);
        }
    }

    /// Passes the number of plain heartbeats that sessions have answered. This happens before every other input, so
    /// that each view of the core includes them, without any cost per heartbeat.
    #[inline]
    pub(super) fn pass_heartbeats(&mut self) {
        let count = std::mem::take(&mut self.core.heartbeats);
        if count > 0 {
            self.metrics.lines_received(count);
            self.metrics.lines_sent(count);
            self.core.node.handle(Input::HeartbeatsAnswered { count }.into(), self.scheduler.now);
            self.carry_out();
        }
    }

    pub(crate) fn pass_process_news(&mut self, process: u64, news: ProcessNews) {
        let input = self.work.processes.note(process, news);
        self.pass_core_input(input);
    }

    /// Has the core hand over the writes and transfers that it has collected in this turn. That changes none of its
    /// timers, so the known deadline stays valid, and an idle turn does not compute it again.
    pub(super) fn collect_writes(&mut self) {
        self.end_burst();
        self.core.node.handle(CoreInput::Settle, self.scheduler.now);
        self.perform_all();
    }

    /// Has the core send changes of shared values to the watchers that have room for them. Called at the end of each
    /// turn, after output was written. What it sends causes another turn.
    pub(super) fn serve_watchers(&mut self) {
        for link in self.core.view().watchers_behind() {
            let Some(slot) = self.sockets.connections.find(link) else { continue };
            while self.sockets.has_room_for_changes(slot) {
                self.core.node.handle(CoreInput::WatcherHasRoom(link), self.scheduler.now);
                if !self.perform_all() {
                    break;
                }
            }
        }
    }

    /// The core's next deadline. It is computed once after inputs, not before each wait.
    pub(super) fn core_deadline(&mut self) -> Time {
        self.end_burst();
        *self.core.deadline.get_or_insert_with(|| self.core.node.deadline().unwrap_or(Time::FAR))
    }
}

/// Outputs.
impl Reactor {
    /// Carries out the outputs of an input, and forgets the core's deadline, which the input may have changed.
    fn carry_out(&mut self) {
        self.perform_all();
        self.core.deadline = None;
    }

    /// Carries out the core's pending outputs. Returns whether there were any.
    pub(super) fn perform_all(&mut self) -> bool {
        let mut count = 0;
        while let Some(output) = self.core.node.poll_output() {
            count += 1;
            debug_assert!(count < OUTPUTS_PER_INPUT, "endless outputs of the core: {output:?}");
            match output {
                CoreOutput::Basic(output) => self.perform(output),
                CoreOutput::Packet(to, packet) => {
                    self.datagrams.send_packet(to, &packet, self.access.authority.secret.as_ref(), &mut self.metrics);
                }
                CoreOutput::StoreValues(batch) => {
                    if let Some(stored) = self.disk.values.save(batch, self.core.view(), &self.scheduler) {
                        self.pass_result(stored);
                    }
                }
                CoreOutput::DropWatcher(link) => {
                    if let Some(slot) = self.sockets.connections.find(link) {
                        self.writer().hang_up_later(slot, "read the changes of shared values too slowly");
                    }
                }
                CoreOutput::StoreBook(book) => self.disk.store_book(book, &self.scheduler),
                CoreOutput::StoreFavours(totals) => {
                    self.disk.store_favours(totals);
                    // The account changes for as long as guests run, so a crash finds them stored too.
                    if self.access.people.is_lab {
                        self.disk.store_guests(self.core.view());
                    }
                }
                CoreOutput::ArchiveGroup => self.disk.archive_group(&self.scheduler),
                CoreOutput::CaughtUp => self.disk.note_caught_up(),
                CoreOutput::StoreOccupants(occupants) => {
                    if let Some(store) = &mut self.disk.peers {
                        store.save(occupants);
                    }
                }
                CoreOutput::Process(process, order) => self.order_process(process, order),
                CoreOutput::Raise(run, timeout, memory) => {
                    self.work.services.iter().for_each(|services| services.raise(run, timeout, memory));
                }
                CoreOutput::PushFiles(push) => self.files.pushes.push_back(*push),
                CoreOutput::LookUpInputs(jobs) => self.transfers().look_up_inputs(&jobs),
                CoreOutput::ReleaseFiles(set) => self.files.released.push(set),
            }
        }
        self.scheduler.worked |= count > 0;
        count > 0
    }

    /// Carries out one output.
    pub(crate) fn perform(&mut self, mut output: Output) {
        if let Output::Send { link, message } | Output::Answer { link, message: Some(message), .. } = &mut output {
            self.complete_answer(*link, &mut message.body);
        }
        match output {
            Output::Send { link: OWN_LINK, message } => {
                _ = self.questions.take_answer(OWN_LINK, &message, self.scheduler.now)
            }
            Output::Send { link: INSIDE_LINK, message } => self.observers.inside.answer(message),
            Output::Send { link: SERVICES_LINK, message } => self.work.open_calls.answer(message),
            Output::Send { link, mut message } => {
                self.transfers().add_files(link, &mut message.body);
                self.gate().send(link, &message);
            }
            Output::Answer {
                link,
                turn,
                message: Some(mutirao_wire::Message { id, body: Body::BatchAnswer(answer) }),
            } if !answer.sets.is_empty() || answer.lost.is_some() => self.answer_about_files(link, turn, id, answer),
            Output::Answer { link, turn, mut message } => self.gate().answer(link, turn, message.as_mut()),
            Output::Postpone { link, turn } => self.writer().postpone(link, turn),
            Output::Open { link, address, within } => {
                let refused = self.sockets.dial(link, address, within, self.poller.registry(), &mut self.scheduler);
                self.core.deferred.extend(refused);
            }
            Output::Close { link } => self.sockets.close_for_core(link, &mut self.scheduler),
            Output::Event(event) => {
                self.metrics.event(&event);
                self.observers.event(event);
            }
            Output::Log { level, text } => {
                let level = match level {
                    LogLevel::Warn => log::Level::Warn,
                    LogLevel::Info => log::Level::Info,
                    LogLevel::Debug => log::Level::Debug,
                };
                self.observers.log(level, text);
            }
            Output::Write { ticket, write } => self.disk.write_job(ticket, write, &mut self.core, &mut self.scheduler),
            Output::WriteGroup { ticket, write } => self.disk.write_group(ticket, write, &mut self.core),
            Output::Start(run) => self.start_run(*run),
            Output::StopRun { run } => {
                self.transfers().stop_transfers(run);
                self.work.stop(run);
            }
            Output::Taken { run, through } => self.work.taken(run, through),
            Output::Datagram { to, datagram } => self.datagrams.send_discovery(to, &datagram),
            Output::Report(report) => self.observers.report(report, self.core.view()),
            Output::Stopped => self.shutdown.node_stopped(&mut self.sockets, &mut self.scheduler),
        }
    }

    /// Adds to an answer what the core does not know.
    #[inline]
    fn complete_answer(&mut self, link: LinkId, body: &mut Body) {
        match body {
            Body::DoctorAnswer(answer) => {
                answer.clock = wall_clock();
                answer.secrets = self.access.authority.secret.iter().flat_map(|secret| secret.fingerprints()).collect();
                answer.udp = self.datagrams.why_no_gossip().unwrap_or(answer.udp);
            }
            Body::FleetOrders(answer) => self.transfers().add_tickets(answer),
            Body::DiskAnswer(answer) => answer.free = self.disk.free_bytes(),
            Body::ExpiryAnswer(answer) => {
                let with_callers = link == OWN_LINK || self.gate().may_read(link);
                answer.credentials = self.gate().lifetimes(with_callers, mutirao_wire::expiry::MAX_LISTED);
            }
            _ => {}
        }
    }

    fn start_run(&mut self, run: Run) {
        let id = run.run;
        if let Some(warden) = self.work.warden.as_ref().filter(|_| self.core.view().has_guests()) {
            warden.guests_run();
        }
        self.work.allot(id, self.core.view());
        let Some(run) = self.transfers().start_with_files(run) else { return };
        if let Some(outcome) = self.work.run(run, &mut self.core) {
            self.pass_result(Input::Finished { run: id, outcome }.into());
            self.core.is_in_burst = true;
        }
    }

    fn order_process(&mut self, process: u64, order: ProcessOrder) {
        let news = match order {
            ProcessOrder::Start(launch) => self.start_process(process, launch, self.scheduler.now + FETCH_WITHIN),
            order => self.work.processes.order(process, order, &self.scheduler),
        };
        if let Some(news) = news {
            self.pass_result(CoreInput::Process(process, news));
        }
    }

    /// Returns `None` if the process has to wait for its inputs, which are asked for `until` then.
    fn start_process(&mut self, process: u64, launch: Box<Launch>, until: Time) -> Option<ProcessNews> {
        let files = launch.spec.input.as_ref().and_then(|_| self.transfers().directory_of(launch.fence));
        if launch.spec.input.is_none() || files.is_some() {
            return Some(self.work.processes.start(
                process,
                &launch,
                files.as_deref(),
                self.core.view(),
                &self.scheduler.post,
            ));
        }
        let stop = self.work.processes.await_inputs(process, launch.clone(), until);
        let fetch = self.transfers().fetch_for_instance(&launch, stop);
        let fence = launch.fence;
        self.scheduler.in_background(fetch, move |reactor, fetched| {
            let result = fetched.map(|directory| reactor.transfers().keep_directory(fence, directory));
            let news = match reactor.work.processes.fetched(process, result, reactor.core.view(), reactor.scheduler.now)
            {
                Fetched::Retry(launch, until) => reactor.start_process(process, launch, until),
                Fetched::Failed(news) => Some(news),
                Fetched::Unwanted => None,
            };
            if let Some(news) = news {
                reactor.pass_process_news(process, news);
            }
        });
        None
    }
}
