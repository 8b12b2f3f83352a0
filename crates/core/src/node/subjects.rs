//! Declares which fields of the node each handler may read and modify.
//!
//! A handler is a method of a *subject*, as in `node.jobs().result(...)`. A subject has no state of its own: it borrows
//! the node fields listed in its row below. The row therefore shows everything that its handlers can access, and the
//! compiler enforces this. If a handler needs another field, add it to the row.
//!
//! Handlers answer, send and log through the field `outbox`. What needs the whole node, such as closing a link, is left
//! there as a `FollowUp`, which the node carries out before the next effect.

use super::{Node, Parts};

/// Generates a subject from each row: a struct that borrows the listed node fields, and a method on [`Node`] that
/// constructs it. `uses` lets a subject construct another subject, whose fields must be a subset of its own.
macro_rules! subjects {
    (
        only_read { $(
            $(#[$about:meta])+
            $reader:ident as $look:ident { reads: $($seen:ident),+; $(uses: $($asked:ident),+;)? }
        )+ }
        change { $(
            $(#[$doc:meta])+
            $name:ident as $get:ident { reads: $($read:ident),+; changes: $($changed:ident),+; $(uses: $($used:ident),+;)? }
        )+ }
    ) => {
        $(
            $(#[$about])+
            #[derive(Clone, Copy)]
            pub(super) struct $reader<'a> {
                $(pub(super) $seen: &'a <Node as Parts>::$seen,)+
            }

            macro_rules! $look {
                () => {
                    #[inline]
                    pub(super) fn $look(&self) -> $reader<'_> {
                        $reader { $($seen: &self.$seen,)+ }
                    }
                };
            }
        )+
        $(
            $(#[$doc])+
            pub(super) struct $name<'a> {
                $(pub(super) $read: &'a <Node as Parts>::$read,)+
                $(pub(super) $changed: &'a mut <Node as Parts>::$changed,)+
            }

            macro_rules! $get {
                () => {
                    #[inline]
                    pub(super) fn $get(&mut self) -> $name<'_> {
                        $name { $($read: &self.$read,)+ $($changed: &mut self.$changed,)+ }
                    }
                };
            }
        )+
        #[allow(dead_code, reason = "some subjects are used only by other subjects")]
        impl Node {
            $($look!();)+
            $($get!();)+
        }
        $($(impl $reader<'_> { $($asked!();)+ })?)+
        $($(impl $name<'_> { $($used!();)+ })?)+
    };
}

subjects! {
    only_read {
        /// Determines which masters are currently accepting work.
        Availability as availability {
            reads: own, outbox, registry, group, drains, maintenance;
            uses: directory;
        }
        /// The description of this node that heartbeats carry.
        SelfDescription as description {
            reads: own, outbox, load, registry, farm, group;
            uses: directory;
        }
        /// Looks up the identities and addresses of masters, including this node.
        MasterDirectory as directory {
            reads: own, outbox, registry, group;
        }
        /// The work that a master must finish before it can be switched off.
        RemainingDuties as duties {
            reads: own, outbox, registry, queue, replicator, farm, group, loans, gossip, cluster, drains, maintenance,
                scheduler;
            uses: availability, members;
        }
        /// Answers WHY.
        Explainer as explainer {
            reads: own, outbox, load, registry, queue, replicator, farm, worker, group, loans, slots, gossip, cluster,
                drains, maintenance, history, scheduler;
            uses: directory, duties, members, waits;
        }
        /// All nodes known through heartbeats or gossip.
        ClusterMembers as members {
            reads: own, registry, gossip, cluster, drains;
        }
        /// A view of all workers that this master owns or hosts.
        WorkerRoster as roster {
            reads: own, outbox, registry, farm, group, loans, slots;
            uses: directory;
        }
        /// Explains why jobs are waiting.
        WaitExplainer as waits {
            reads: own, load, registry, queue, farm, loans, slots, scheduler;
        }
    }

    change {
        /// Maintains the lending credit account.
        CreditAccounting as accountant {
            reads: own, farm, loans;
            changes: outbox, slots, credit_write, credit_storage;
        }
        /// Passes peer state and messages to the consensus group, and applies its settings.
        GroupHandler as group_handler {
            reads: own, registry, farm, worker, values;
            changes: outbox, load, group, loans, slots, settings;
            uses: directory;
        }
        /// Notifies the loans state machine and the farm of workers that join and leave.
        Arrivals as arrivals {
            reads: own, registry, worker, group, slots;
            changes: outbox, farm, loans;
            uses: directory, roster;
        }
        /// Routes calls to this node, its workers or its peers.
        CallHandler as call_handler {
            reads: own, load, registry, group, gossip, cluster, drains, maintenance;
            changes: outbox, farm, calls, distant_calls;
            uses: availability, directory, members;
        }
        /// Implements the course protocol (generation 2026/2), and the minor dialects that need their own message
        /// flows.
        DialectHandler as dialects {
            reads: own, load, queue, group;
            changes: outbox, registry, farm, worker, loans, course, version1;
            uses: directory;
        }
        /// Chooses the masters that may store replicas, and runs the replicator against the queue.
        ReplicationHandler as replication {
            reads: own, registry, group, drains;
            changes: outbox, queue, replicator, assignments, backups_listed_at;
            uses: directory;
        }
        /// Reports the load, and the masters that may be asked for workers, to the loans state machine.
        DemandReporter as demand {
            reads: own, outbox, load, registry, queue, farm, slots, group, course, drains, scheduler;
            changes: loans, load_report, reported_load;
            uses: directory;
        }
        /// Answers HELLO, WORKERS, STATS and DOCTOR, and reports to the supervisor.
        StatusReporter as status_reporter {
            reads: own, load, registry, queue, farm, group, loans, slots, gossip, throughput, files, scheduler;
            changes: outbox, reports;
            uses: description, directory, roster;
        }
        /// Writes and searches the history, and accounts for usage.
        HistoryHandler as history_handler {
            reads: own, registry, farm, worker, slots;
            changes: outbox, queue, searches, history;
        }
        /// Decides whether to accept, refuse or redirect new jobs.
        JobIntake as intake {
            reads: own, load, registry, group, drains, maintenance, intake_state;
            changes: outbox, queue, replicator, assignments, backups_listed_at;
            uses: availability, replication;
        }
        /// Queues, assigns and lists jobs, and delivers their output and results to waiting clients.
        JobHandler as jobs {
            reads: own, load, registry, replicator, worker, values, drains, maintenance;
            changes: outbox, waiters, queue, farm, loans, slots, history, assignments, readers, reader_timer, files,
                locality_timer, scheduler;
            uses: waits;
        }
        /// Connects the whole-worker loans state machine to other masters and the ledger.
        Lending as lending {
            reads: own, load, worker, group, slots, drains, maintenance, course;
            changes: outbox, registry, farm, loans, outgoing;
            uses: availability, directory, roster;
        }
        /// Drains, resumes and stops workers and masters.
        ControlHandler as control_handler {
            reads: own, registry, replicator, gossip, cluster;
            changes: outbox, queue, farm, group, loans, slots, values, orphan_check, handover, value_clients, drains,
                maintenance, scheduler;
            uses: availability, directory, duties, members, roster;
        }
        /// Handles other masters' workers whose owner is gone or drained.
        Ownership as ownership {
            reads: own, registry, slots, drains;
            changes: outbox, farm, group, loans, orphan_check, adopting;
            uses: directory, roster;
        }
        /// Exchanges heartbeats and gossip, and keeps the registry and the gossip membership in sync.
        Peers as peers {
            reads: own, load, worker, drains;
            changes: outbox, registry, farm, group, loans, gossip, cluster, requests;
            uses: description, directory, members;
        }
        /// Connects the slot-lending state machine to other masters, and offers them the farm's free slots.
        SlotSharing as sharing {
            reads: own, registry, queue, worker, group, gossip, cluster, drains, maintenance, scheduler;
            changes: outbox, farm, slots;
            uses: availability, directory, members;
        }
        /// Logs or refuses incoming lines that cannot be parsed.
        UnreadableLines as unreadable_lines {
            reads: own;
            changes: outbox, ignored;
        }
        /// Applies changes to batches, and publishes their status in the shared key-value store.
        BatchHandler as batches {
            reads: own, gossip, scheduler;
            changes: outbox, queue, values, value_clients, batch_sync, assignments, farm, slots, raise_timer;
            uses: limit_sender;
        }
        /// Sends the raised limits of running jobs to workers and lenders.
        LimitSender as limit_sender {
            reads: own, scheduler;
            changes: queue, farm, slots, raise_timer;
        }
        /// Serves client requests to the shared key-value store.
        ValueRequests as value_requests {
            reads: own, registry, gossip, group;
            changes: outbox, values, value_clients;
        }
        /// The worker's side: passes its master's messages to the state machines for jobs and app instances, and
        /// refuses unauthorised commands.
        WorkerSide as worker_side {
            reads: own;
            changes: outbox, registry, worker, instance_runner, exec_policy, peer_tasks;
        }
    }
}
