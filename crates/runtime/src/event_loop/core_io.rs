//! Passes inputs to the core and carries out its outputs.

use std::time::Duration;

use mutirao_core::{CoreInput, CoreOutput, SERVICES_LINK};
use mutirao_state_machine::{
    GroupWrite, Input, JobWrite, LinkId, LogLevel, LogTicket, Outcome, Output, Run, StoredState, Ticket,
};
use mutirao_wire::time::Time;
use mutirao_wire::usage::Usage;
use mutirao_wire::{Address, Body, Message, Session};

use super::inside::INSIDE_LINK;
use super::reactor::Reactor;
use super::timers::TimerOwner;
use crate::limits::OUTPUTS_PER_INPUT;
use crate::sockets::connection::Phase;
use crate::sockets::dialer::{Context, Dialled};
use crate::web::questions::OWN_LINK;

/// While jobs wait for a slot, the ends of commands are gathered for this long and stored together. The next job does not
/// wait for that, and a sync for each end would be a large part of what a short command costs the master.
const GATHER_ENDS: Duration = Duration::from_millis(10);

fn is_end_of_command(write: &JobWrite) -> bool {
    let JobWrite::State { state: StoredState::Ended(end), .. } = write else { return false };
    end.result.as_ref().and_then(Usage::of).is_some()
}

impl Reactor {
    /// Passes one input to the node and carries out the resulting outputs.
    pub(crate) fn pass_input(&mut self, input: Input) {
        self.pass_heartbeats();
        #[cfg(test)]
        self.heard.push(input.clone());
        self.worked |= !matches!(input, Input::Tick);
        let may_be_postponed = matches!(input, Input::Message { .. } | Input::Request { .. } | Input::Finished { .. });
        self.node.handle(input.into(), self.now);
        if may_be_postponed {
            self.node.handle(CoreInput::Settle, self.now);
        }
        self.carry_out();
    }

    /// Like `pass_input`, for an input that is not one of [`Input`].
    pub(crate) fn pass_core_input(&mut self, input: CoreInput) {
        self.worked = true;
        self.node.handle(input, self.now);
        self.carry_out();
    }

    /// Passes an input that an output has caused at once. The running [`Reactor::carry_out`] takes what follows from it.
    pub(crate) fn pass_result(&mut self, input: CoreInput) {
        self.node.handle(input, self.now);
        self.node_changed();
    }

    /// Like `pass_input`, for an input that others may follow in this turn. Call [`Reactor::end_burst`] after the last
    /// one.
    #[inline(always)]
    pub(crate) fn pass_in_burst(&mut self, input: Input) {
        self.pass_heartbeats();
        #[cfg(test)]
        self.heard.push(input.clone());
        self.node.handle(input.into(), self.now);
        (self.unsettled, self.has_new_work, self.worked) = (true, true, true);
        self.carry_out();
    }

    /// Makes the node do the work that it postponed while many inputs arrived.
    pub(crate) fn end_burst(&mut self) {
        while std::mem::take(&mut self.unsettled) {
            self.node.handle(CoreInput::Settle, self.now);
            self.carry_out();
        }
    }

    /// Takes the writes and transfers that the node has collected in this turn. That alone leaves its deadline as it is.
    pub(crate) fn collect_writes(&mut self) {
        self.end_burst();
        self.node.handle(CoreInput::Settle, self.now);
        self.perform_all();
    }

    /// Passes the number of answered plain heartbeats to the node. This happens before every other input, so that
    /// each view of the node includes them, without any cost per heartbeat.
    #[inline]
    pub(crate) fn pass_heartbeats(&mut self) {
        let count = std::mem::take(&mut self.heartbeats);
        if count > 0 {
            self.metrics.lines_received(count);
            self.metrics.lines_sent(count);
            self.node.handle(Input::HeartbeatsAnswered { count }.into(), self.now);
            self.carry_out();
        }
    }

    /// Carries out the node's pending outputs after an input. Inputs that result from this are queued in `deferred`, or
    /// passed by [`Reactor::pass_result`].
    pub(crate) fn carry_out(&mut self) {
        self.perform_all();
        self.node_changed();
    }

    /// Carries out the node's pending outputs. Returns whether there were any.
    pub(crate) fn perform_all(&mut self) -> bool {
        let mut count = 0;
        while let Some(output) = self.node.poll_output() {
            count += 1;
            debug_assert!(count < OUTPUTS_PER_INPUT, "endless outputs of the core: {output:?}");
            match output {
                CoreOutput::Basic(output) => self.perform(output),
                CoreOutput::Packet(to, packet) => self.send_packet(to, &packet),
                CoreOutput::StoreValues(batch) => self.store_values(batch),
                CoreOutput::DropWatcher(link) => self.drop_watcher(link),
                CoreOutput::StoreBook(book) => self.store_book(book),
                CoreOutput::StoreFavours(totals) => self.store_favours(totals),
                CoreOutput::CaughtUp => self.note_caught_up(),
                CoreOutput::StoreOccupants(occupants) => {
                    if let Some(store) = &mut self.peers {
                        store.save(occupants);
                    }
                }
                CoreOutput::Process(process, order) => self.order_process(process, order),
                CoreOutput::PushFiles(push) => self.files.pushes.push_back(*push),
                CoreOutput::ReleaseFiles(set) => self.files.released.push(set),
            }
        }
        self.worked |= count > 0;
        count > 0
    }

    /// The free space on the disk of the state, if there is one and the system tells it.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        crate::os::free_bytes(&self.state_dir.as_ref()?.join("."))
    }

    /// Carries out one output.
    pub(crate) fn perform(&mut self, mut output: Output) {
        if let Output::Send { link, message } | Output::Answer { link, message: Some(message), .. } = &mut output {
            match &mut message.body {
                Body::DoctorAnswer(answer) => self.complete_diagnosis(answer),
                Body::FleetOrders(answer) => self.add_tickets(answer),
                Body::DiskAnswer(answer) => answer.free = self.free_bytes(),
                Body::ExpiryAnswer(answer) => {
                    let with_callers = *link == OWN_LINK || self.may_read(*link);
                    answer.credentials = self.lifetimes(with_callers, mutirao_wire::expiry::MAX_LISTED);
                }
                _ => {}
            }
        }
        match output {
            Output::Send { link: OWN_LINK, message } => _ = self.questions.take_answer(OWN_LINK, &message, self.now),
            Output::Send { link: INSIDE_LINK, message } => self.inside.answer(message),
            Output::Send { link: SERVICES_LINK, message } => self.open_calls.answer(message),
            Output::Send { link, mut message } => {
                self.add_files(&mut message.body);
                if self.access.is_active {
                    self.expel_if_invalid(link);
                    self.trust_if_member(link, &message.body);
                    if self.is_withheld(link, &message.body) {
                        return;
                    }
                }
                self.send(link, &message);
            }
            Output::Answer { link, turn, mut message } => {
                if let Some(Message {
                    body: page @ (Body::JobsAnswer(_) | Body::RecordsAnswer(_) | Body::BatchesAnswer(_)),
                    ..
                }) = &mut message
                {
                    self.hide_results_from(link, page);
                }
                self.write_to(link, message.as_ref(), |session, out| session.answer(turn, message.as_ref(), out));
            }
            Output::Postpone { link, turn } => self.write_to(link, None, |session, out| session.postpone(turn, out)),
            Output::Open { link, address, within } => self.open(link, address, within),
            Output::Close { link } => self.close_for_core(link),
            Output::Event(event) => {
                self.metrics.event(&event);
                self.inside.event(&event);
                self.new_events.push(event);
            }
            Output::Log { level, text } => {
                let level = match level {
                    LogLevel::Warn => log::Level::Warn,
                    LogLevel::Info => log::Level::Info,
                    LogLevel::Debug => log::Level::Debug,
                };
                log::log!(target: crate::LOG, level, "{text}");
            }
            Output::Write { ticket, write } => self.write(ticket, write),
            Output::WriteGroup { ticket, write } => self.write_group(ticket, write),
            Output::Start(run) => self.start(*run),
            Output::StopRun { run } => {
                self.stop_transfers(run);
                if let Some(services) = &self.services {
                    services.stop(run);
                }
            }
            Output::Taken { run, through } => {
                if let Some(services) = &self.services {
                    services.taken(run, through);
                }
            }
            Output::Datagram { to, datagram } => {
                if let Some(udp) = &mut self.udp {
                    udp.send(to, &datagram);
                }
            }
            Output::Report(report) => {
                if let Some(reporter) = &self.reporter {
                    reporter.offer(report, self.node.view().report_names());
                }
            }
            Output::Stopped => self.node_stopped(),
        }
    }

    /// Passes on the inputs that resulted from carrying out outputs. Inputs that result from these in turn wait for
    /// the next call.
    pub(crate) fn pass_deferred(&mut self) {
        for input in std::mem::take(&mut self.deferred) {
            self.pass_input(input);
        }
    }

    /// Writes a message that answers no request.
    #[inline]
    pub(crate) fn send(&mut self, link: LinkId, message: &Message) {
        self.write_to(link, Some(message), |session, out| session.send(message, out));
    }

    /// Lets the session of a link write: `message`, if there is one, or what waited for its turn.
    fn write_to(&mut self, link: LinkId, message: Option<&Message>, write: impl FnOnce(&mut Session, &mut Vec<u8>)) {
        let Some(slot) = self.connections.find(link) else { return };
        let Some(connection) = self.connections.get(slot) else { return };
        if connection.phase != Phase::Open {
            return;
        }
        if connection.http.is_some() {
            return self.write_http(slot, message);
        }
        self.metrics.lines_sent(u64::from(message.is_some()));
        match message.map(|message| &message.body) {
            Some(Body::Error(error)) => self.metrics.error(&error.code),
            Some(Body::EventsAnswer { .. }) => connection.streams = true,
            Some(Body::WatchAnswer) => (connection.streams, connection.watches) = (true, true),
            Some(Body::JobOutput(_)) if !connection.prints => {
                connection.prints = true;
                self.printing.push(slot);
            }
            // Keepalive probes between all pairs of masters would grow with the cluster. The idle limit still applies.
            Some(Body::HeartbeatAnswer(answer))
                if answer.presence.is_some() && self.node.view().is_in_large_cluster() =>
            {
                let _: std::io::Result<()> = socket2::SockRef::from(&*connection.stream.socket()).set_keepalive(false);
            }
            Some(Body::Heartbeat(_)) => {
                if let Some(outbound) = &mut connection.outbound {
                    outbound.asked = true;
                }
            }
            _ => {}
        }
        let (before, was_full) = (connection.out.pending(), connection.session.is_full());
        write(&mut connection.session, connection.out.buffer(&mut self.pool));
        if connection.out.pending() > before {
            connection.active = self.now;
            // A native worker continues without this acknowledgement, and its next order will probably follow at once.
            let may_wait = matches!(message, Some(Message { body: Body::StatusAck(ack), .. }) if ack.attempt.is_some());
            connection.added(before, may_wait);
        }
        if was_full && !connection.session.is_full() {
            self.read_again(slot);
        }
        self.mark_dirty(slot);
    }

    fn write(&mut self, ticket: Ticket, write: Box<JobWrite>) {
        let may_wait = is_end_of_command(&write) && self.node.view().waiting_lanes().next().is_some();
        match &mut self.jobs {
            Some(jobs) => {
                jobs.push(ticket, write);
                if !may_wait {
                    self.pushed = true;
                } else if self.flush_at == Time::FAR {
                    self.flush_at = self.now + GATHER_ENDS;
                    self.timers.arm(self.flush_at, TimerOwner::Flush);
                }
            }
            None => {
                let reason = "this node was started without a job store".to_owned();
                self.deferred.push(Input::WriteFailed { from: ticket, through: ticket, reason });
            }
        }
    }

    fn write_group(&mut self, ticket: LogTicket, write: GroupWrite) {
        match &mut self.group {
            Some(group) => {
                group.push(ticket, write);
                self.pushed = true;
            }
            None => {
                let reason = "this node was started without a group store".to_owned();
                self.deferred.push(Input::GroupTrouble { reason: Some(reason) });
            }
        }
    }

    fn start(&mut self, run: Run) {
        if let Some((services, allotment)) = self.services.as_ref().zip(self.node.view().allotment(run.run)) {
            services.allot(run.run, allotment);
        }
        let Some(run) = self.start_with_files(run) else { return };
        match &self.services {
            Some(services) if run.attempt.is_none() && self.node.view().is_inner_call(run.run) => {
                services.run_inner(run)
            }
            // The end of a job may have to wait for its output and its files. That of a call has neither.
            Some(services) if run.attempt.is_none() => {
                let id = run.run;
                if let Some(outcome) = services.run_at_once(run) {
                    self.pass_result(Input::Finished { run: id, outcome }.into());
                    self.unsettled = true;
                }
            }
            Some(services) => services.run(run),
            None => {
                let detail = "this node was started without services".to_owned();
                let outcome = Outcome::Failed { detail, result: None, retry: true };
                self.deferred.push(Input::Finished { run: run.run, outcome });
            }
        }
    }

    /// Makes the core's writes of this turn durable, all together.
    pub(crate) fn flush_stores(&mut self) {
        if !std::mem::take(&mut self.pushed) {
            return;
        }
        self.timers.cancel(std::mem::replace(&mut self.flush_at, Time::FAR), TimerOwner::Flush);
        // The group first, because other masters wait for its votes and entries.
        if let Some(group) = &mut self.group {
            group.flush();
        }
        if let Some(jobs) = &mut self.jobs {
            jobs.flush();
        }
    }

    fn open(&mut self, link: LinkId, address: Address, within: Duration) {
        let mut context = Context { registry: self.poll.registry(), timers: &mut self.timers, now: self.now };
        match self.dialer.open(link, address, within, &mut context) {
            None => {}
            Some(Dialled::Refused { link, reason, .. }) => self.deferred.push(Input::LinkRefused { link, reason }),
            // A non-blocking connect reports success by an event, even on this machine.
            Some(Dialled::Connected { link, .. }) => {
                let reason = "connected unexpectedly early".to_owned();
                self.deferred.push(Input::LinkRefused { link, reason });
            }
        }
    }

    fn close_for_core(&mut self, link: LinkId) {
        if let Some(slot) = self.connections.find(link) {
            if let Some(connection) = self.connections.get(slot) {
                connection.finish(self.now);
            }
            self.mark_dirty(slot);
        } else if link.is_outbound() {
            self.dialer.cancel(link, &mut self.timers);
        }
    }

    /// Marks a connection to be settled at the end of the turn.
    pub(crate) fn mark_dirty(&mut self, slot: usize) {
        if let Some(connection) = self.connections.get(slot)
            && !connection.dirty
        {
            connection.dirty = true;
            self.dirty.push(slot);
        }
    }

    /// Marks a connection to be read again in the next turn.
    pub(crate) fn read_again(&mut self, slot: usize) {
        if let Some(connection) = self.connections.get(slot)
            && !connection.again
        {
            connection.again = true;
            self.again.push(slot);
        }
    }
}
