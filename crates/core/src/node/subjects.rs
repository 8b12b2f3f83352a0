//! Which parts of the node each handler may touch.
//!
//! A handler is a method of a *subject*, as in `node.jobs().result(...)`. A subject stores nothing. It borrows the
//! fields of the node that its row below names, so the row shows all that its handlers can read or change, and the
//! compiler checks that. If a handler needs another field, add it to the row.

use super::{Node, Parts};

/// Declares each row as a struct of references, with a method of [`Node`] that makes one. `uses` gives a subject that
/// method of another one, whose fields must be among its own.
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
        /// The masters that are in service, at one moment.
        Availability as availability {
            reads: own, comm, registry, group, drains, maintenance;
            uses: directory;
        }
        /// What this node says about itself.
        Description as description {
            reads: own, comm, load, registry, farm, group;
            uses: directory;
        }
        /// All known masters, including this node, at one moment.
        Directory as directory {
            reads: own, comm, registry, group;
        }
        /// What a master still has to do before it can be switched off.
        Duties as duties {
            reads: own, comm, registry, queue, copies, farm, group, loans, gossip, cluster, drains, maintenance;
            uses: availability, members;
        }
        /// Answers WHY.
        Explainer as explainer {
            reads: own, comm, load, registry, queue, copies, farm, worker, group, loans, slots, gossip, cluster, drains,
                maintenance, history;
            uses: directory, duties, members, waits;
        }
        /// All known nodes, whether heartbeats or gossip tell of them.
        Members as members {
            reads: own, registry, gossip, cluster, drains;
        }
        /// All workers that a master owns or hosts, at one moment.
        Roster as roster {
            reads: own, comm, registry, farm, group, loans, slots;
            uses: directory;
        }
        /// Why jobs wait.
        Waits as waits {
            reads: own, load, registry, queue, farm, loans, slots;
        }
    }

    change {
        /// Keeps the account of favours.
        Accountant as accountant {
            reads: own, farm, loans;
            changes: comm, slots, account_write, bookkeeping;
        }
        /// Shows the group its peers, passes it their messages, and applies its settings.
        Agreement as agreement {
            reads: own, registry, farm, worker, values;
            changes: comm, load, group, loans, slots, settings;
            uses: directory;
        }
        /// Tells the loans and the farm of workers that come and go.
        Arrivals as arrivals {
            reads: own, registry, worker, group, slots;
            changes: comm, farm, loans;
            uses: directory, roster;
        }
        /// Serves calls, here or elsewhere.
        Caller as caller {
            reads: own, load, registry, group, gossip, cluster, drains, maintenance;
            changes: comm, farm, calls, distant_calls;
            uses: availability, directory, members;
        }
        /// Speaks generation 2026/2 and the smaller dialects that have steps of their own.
        Classroom as classroom {
            reads: own, load, queue, group;
            changes: comm, registry, farm, worker, loans, course, version1;
            uses: directory;
        }
        /// Finds the masters that may store copies, and runs the copies against the queue.
        Copier as copier {
            reads: own, registry, group, drains;
            changes: comm, queue, copies, assignments, backups_seen;
            uses: directory;
        }
        /// Tells the loans the load, and whom they can ask for workers.
        Demand as demand {
            reads: own, comm, load, registry, queue, farm, slots, group, course, drains;
            changes: loans, load_report, reported;
            uses: directory;
        }
        /// Answers HELLO, WORKERS, STATS and DOCTOR, and reports to the supervisor.
        Figures as figures {
            reads: own, load, registry, queue, farm, group, loans, slots, gossip, throughput, files;
            changes: comm, reports;
            uses: description, directory, roster;
        }
        /// Writes and searches the history.
        Historian as historian {
            reads: own, registry, farm, worker;
            changes: comm, queue, searches, history;
        }
        /// Checks new jobs.
        Intake as intake {
            reads: own, load, registry, group, drains, maintenance, reception;
            changes: comm, queue, copies, assignments, backups_seen;
            uses: availability, copier;
        }
        /// Queues, assigns and lists jobs, and passes their output and results to the clients that wait.
        Jobs as jobs {
            reads: own, load, registry, copies, worker, values, drains, maintenance;
            changes: comm, waiters, queue, farm, loans, slots, history, assignments, readers, reader_timer, files,
                locality_timer;
            uses: waits;
        }
        /// Connects the loans with other masters and with the ledger.
        Lending as lending {
            reads: own, load, worker, group, slots, drains, maintenance, course;
            changes: comm, registry, farm, loans, outgoing;
            uses: availability, directory, roster;
        }
        /// Drains, resumes and stops workers and masters.
        Operator as operator {
            reads: own, registry, copies, gossip, cluster;
            changes: comm, queue, farm, group, loans, slots, values, orphan_check, handover, value_clients, drains,
                maintenance;
            uses: availability, directory, duties, members, roster;
        }
        /// Looks after guests whose owner is gone or drained.
        Ownership as ownership {
            reads: own, registry, slots, drains;
            changes: comm, farm, group, loans, orphan_check, adopting;
            uses: directory, roster;
        }
        /// Exchanges heartbeats and gossip, and tells the registry and gossip what the other has learned.
        Peers as peers {
            reads: own, load, worker, drains;
            changes: comm, registry, farm, group, loans, gossip, cluster, requests;
            uses: description, directory, members;
        }
        /// Connects the slots with other masters, and offers them the free slots of the farm.
        Sharing as sharing {
            reads: own, registry, queue, worker, group, gossip, cluster, drains, maintenance;
            changes: comm, farm, slots;
            uses: availability, directory, members;
        }
        /// Logs or refuses lines that cannot be read.
        Unread as unread {
            reads: own;
            changes: comm, ignored;
        }
        /// Changes batches, and keeps their marks among the shared values.
        Batches as batches {
            reads: own, gossip;
            changes: comm, queue, values, value_clients, batch_work, assignments, farm, slots, raise_timer;
            uses: raiser;
        }
        /// Passes raised limits on to workers and lenders.
        Raiser as raiser {
            reads: own;
            changes: queue, farm, slots, raise_timer;
        }
        /// Serves the clients of the shared values.
        ValueRequests as value_requests {
            reads: own, registry, gossip, group;
            changes: comm, values, value_clients;
        }
        /// A worker's side: passes the orders of its master to the worker and the keeper, and refuses commands of
        /// others.
        Work as work {
            reads: own;
            changes: comm, registry, worker, keeper, permits, errands;
        }
    }
}
