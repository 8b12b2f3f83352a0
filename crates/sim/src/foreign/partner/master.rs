//! A generated master: it gives out its tasks, borrows while some wait, and lends while none does.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use mutirao_sorted::SortedMap;
use serde_json::{Value, json};

use super::{Generation, Habit, Link, PATIENCE, Wire, address, located, party, place, text, uuid};

/// What the master knows of a worker.
#[derive(Default)]
struct Seat {
    link: Link,
    /// Where it listens.
    port: Option<SocketAddr>,
    /// Its task, and when that is taken from it.
    task: Option<(u64, Duration)>,
    /// The order that it gets next.
    order: Option<Value>,
    /// Whether it waits for something to be pushed.
    is_waiting: bool,
    is_guest: bool,
    /// Where a guest belongs, if that is known.
    home: Option<SocketAddr>,
    /// Whether it was told to leave.
    is_sent: bool,
    /// Its name, loan and epoch in 2026/2.
    party: Value,
    loan: Value,
    epoch: u64,
}

#[derive(Default)]
pub(super) struct Master {
    /// When it next looks at its queue.
    pub(super) due: Duration,
    rounds: u64,
    neighbour: Option<SocketAddr>,
    /// The id with which the neighbour has answered a heartbeat.
    neighbour_id: Value,
    pub(super) queue: VecDeque<u64>,
    seats: SortedMap<String, Seat>,
    /// The connections that it has opened, and when it gives each up.
    calls: SortedMap<Link, Duration>,
    /// The workers that its neighbour has offered.
    invited: Vec<String>,
    hangs: bool,
}

impl Master {
    pub(super) fn new(neighbour: Option<SocketAddr>, tasks: u64) -> Master {
        Master { neighbour, queue: (1..=tasks).collect(), ..Master::default() }
    }

    pub(super) fn is_done(&self) -> bool {
        self.queue.is_empty() && self.seats.values().all(|seat| seat.task.is_none())
    }

    /// Handles a message. Returns whether it knows its kind.
    pub(super) fn hear(&mut self, link: Link, line: &Value, wire: &mut Wire) -> bool {
        let kind = wire.kind(line);
        if self.calls.remove(&link).is_some() {
            wire.close(link);
            self.hear_answer(&kind, line, wire);
            return true;
        }
        let payload = &line["payload"];
        let names = [&line["WORKER_UUID"], &line["source"]["node_id"], &payload[wire.worker_key()]];
        let id = names.into_iter().find_map(Value::as_str).unwrap_or_default();
        // Only a program of 2026/2 looks into `source`.
        let id = &if line["source"].is_null() { self.seat_name(id, link, wire) } else { id.to_owned() };
        let is_of_sprint_one = ["", "heartbeat", "register_worker"].contains(&kind.as_str());
        match if wire.has(Habit::OnlySprintOne) && !is_of_sprint_one { "unsupported" } else { &kind } {
            "HEARTBEAT" if wire.has(Habit::ClosesOnNameless) && id.is_empty() => wire.close(link),
            "HEARTBEAT" if wire.has(Habit::IgnoresHeartbeats) => {}
            "HEARTBEAT" => self.heartbeat(link, line, wire),
            _ if self.hangs => {}
            "register_temporary_worker" if wire.has(Habit::HangsAtRegistration) => self.hangs = true,
            _ if wire.has(Habit::QueryWithUserIsTask) && line["TASK"] == "QUERY" && line["USER"].is_string() => {
                self.queue.push_back(1000 + self.rounds);
            }
            "heartbeat" if wire.has(Habit::HeartbeatsOfWorkersOnly) && line["source"]["node_role"] != "worker" => {
                wire.close(link);
            }
            "heartbeat" => {
                reply(link, line, "heartbeat_ack", json!({ "sequence": payload["sequence"], "status": "alive" }), wire);
            }
            "register_worker" | "register_temporary_worker" => self.register(link, id, line, wire),
            "ALIVE" | "task_request" if !id.is_empty() => {
                let seat = self.seats.entry(id.to_owned()).or_default();
                seat.link = link;
                seat.port = address(line, "WORKER_HOST", "WORKER_PORT").filter(|_| wire.has(Habit::DialsWorkers));
                if let Some(owner) = line.get("SERVER_UUID").filter(|owner| !text(owner).is_empty()) {
                    seat.is_guest = true;
                    let is_found = !wire.has(Habit::FindsOwnerById) || *owner == self.neighbour_id;
                    seat.home = seat.home.or(self.neighbour.filter(|_| is_found));
                }
                if kind == "ALIVE" && seat.order.is_none() {
                    seat.is_sent &= wire.has(Habit::KeepsLentMark) && !seat.is_guest;
                }
                self.take_back(id, wire);
                self.serve(id, line, wire);
            }
            "OK" | "NOK" | "task_result" => self.result(link, id, line, wire),
            "WORKER_REQUEST" | "request_help" => self.lend(link, line, wire),
            "confirm_loan" | "get_loan_status" | "cancel_loan" => self.commit(link, line, wire),
            "COMMAND_RELEASE" => {
                let id = uuid(wire.me, 0);
                wire.send(
                    link,
                    json!({ "SERVER_UUID": id, "RESPONSE": "RELEASE_ACK", "WORKERS_UUID": line["WORKERS_UUID"] }),
                );
            }
            "notify_worker_returned" if line.get("version").is_some() => {
                reply(link, line, "return_ack", json!({ "loan_id": payload["loan_id"], "loan_state": "closed" }), wire);
            }
            "notify_worker_returned" | "RELEASE_COMPLETED" | "heartbeat_ack" | "protocol_error" | "PONG" => {}
            _ => {
                if !kind.is_empty() && line.get("version").is_some() {
                    let error = json!({ "error_code": "unsupported_type", "error_message": "not known" });
                    reply(link, line, "protocol_error", error, wire);
                }
                return wire.has(Habit::OnlySprintOne);
            }
        }
        if wire.has(Habit::ClosesAfterAnswer) {
            wire.close(link);
        }
        true
    }

    /// The key of a worker's seat: its id, or its id and connection if each connection counts as a worker.
    fn seat_name(&mut self, id: &str, link: Link, wire: &Wire) -> String {
        if id.is_empty() || !wire.has(Habit::PushesToEveryName) || wire.has(Habit::ClosesAfterAnswer) {
            return id.to_owned();
        }
        let name = format!("{id} {link}");
        self.seats.entry(name.clone()).or_insert(Seat { link, is_waiting: true, ..Seat::default() });
        name
    }

    fn hear_answer(&mut self, kind: &str, line: &Value, wire: &mut Wire) {
        let loan = &line["payload"]["loan"];
        self.invited.extend(line["WORKERS_UUID"][0].as_str().filter(|_| kind == "AVAILABLE").map(str::to_owned));
        let offered = &line["payload"]["worker_details"][0];
        self.invited.extend(offered["id"].as_str().map(str::to_owned));
        if wire.has(Habit::CallsOfferedWorker) {
            let payload = wire.with_address(json!({}), "new_master", Some(wire.me));
            let order = request("command_redirect", payload, &Value::Null, wire);
            self.call(text(&offered["address"]).parse().ok(), order, wire);
        }
        if kind == "ALIVE" {
            self.neighbour_id = line["SERVER_UUID"].clone();
        } else if kind == "response_accepted" && loan.is_object() {
            let terms = json!({ "loan_id": loan["loan_id"], "assignment_epoch": loan["assignment_epoch"] });
            let line = request("confirm_loan", terms, &line["source"], wire);
            self.call(self.neighbour, line, wire);
        }
    }

    fn heartbeat(&mut self, link: Link, line: &Value, wire: &mut Wire) {
        let me = uuid(wire.me, 0);
        let worker = text(&line["WORKER_UUID"]);
        if let Some(seat) = self.seats.get_mut(worker).filter(|_| wire.has(Habit::OrdersOnNewestLink)) {
            seat.link = seat.link.max(link);
        }
        if wire.has(Habit::RefusesOtherNames) && line.get("SERVER_UUID").is_some_and(|name| *name != me) {
            return;
        }
        wire.send(link, json!({ "SERVER_UUID": me, "TASK": "HEARTBEAT", "RESPONSE": "ALIVE" }));
        if wire.has(Habit::TaskAfterHeartbeat) {
            wire.send(link, json!({ "TASK": "QUERY", "USER": "anybody" }));
        }
    }

    fn register(&mut self, link: Link, id: &str, line: &Value, wire: &mut Wire) {
        let payload = &line["payload"];
        let seat = self.seats.entry(id.to_owned()).or_default();
        seat.link = link;
        seat.is_guest = wire.kind(line) == "register_temporary_worker";
        seat.is_sent &= !seat.is_guest && wire.has(Habit::KeepsLentMark);
        if wire.habits.generation == Generation::Of2026_1 {
            seat.home = wire.address_in(payload, "original_master");
            if !wire.has(Habit::IgnoresRegistration) {
                wire.send(link, json!({ "STATUS": "ACK", "WORKER_UUID": worker_of(id) }));
            }
            return;
        }
        seat.party = line["source"].clone();
        let loan = std::mem::replace(&mut seat.loan, payload["loan"].clone());
        let is_back = !seat.is_guest && payload["loan_id"].is_string();
        let terms = if seat.is_guest { &payload["loan"] } else { payload };
        seat.epoch = terms["assignment_epoch"].as_u64().unwrap_or_default();
        seat.epoch += u64::from(is_back && !wire.has(Habit::KeepsEpoch));
        let is_refused =
            seat.is_guest && wire.has(Habit::RefusesOtherGroups) && seat.party["group_label"] != "grupo_07";
        let reason = is_refused.then_some("wrong_group");
        let answer = json!({ "accepted": !is_refused, "assignment_epoch": seat.epoch, "reason": reason });
        reply(link, line, "registration_ack", answer, wire);
        if is_refused {
            self.seats.remove(id);
        } else if is_back && loan.is_object() && !wire.has(Habit::NoNotice) {
            let notice = json!({
                "loan_id": loan["loan_id"], "loan_label": loan["loan_label"], "worker": seat.party,
                "assignment_epoch": seat.epoch, "loan_state": "closed",
            });
            let notice = request("notify_worker_returned", notice, &loan["target_master"], wire);
            self.call(address(&loan["target_master"], "host", "port"), notice, wire);
        }
    }

    /// Queues the task of a worker again, unless it forgets such tasks.
    fn take_back(&mut self, id: &str, wire: &Wire) {
        let task = self.seats.get_mut(id).and_then(|seat| seat.task.take());
        if let Some((task, _)) = task.filter(|_| !wire.has(Habit::ForgetsTasks)) {
            self.queue.push_front(task);
        }
    }

    /// Answers a request for work with an order, a task or NO_TASK.
    fn serve(&mut self, id: &str, line: &Value, wire: &mut Wire) {
        let Some(seat) = self.seats.get_mut(id) else { return };
        let is_strict = wire.habits.generation == Generation::Of2026_2;
        seat.is_waiting = false;
        if let Some(order) = seat.order.take() {
            wire.send(seat.link, order);
            if wire.has(Habit::TaskBehindOrder) {
                wire.send(seat.link, json!({ "TASK": "QUERY", "USER": "too late" }));
            }
        } else if let Some(task) = self.queue.pop_front() {
            let is_gone = wire.has(Habit::KeepsDeadSockets) && !wire.links.contains_key(&seat.link);
            seat.task = (!is_gone).then_some((task, wire.now + PATIENCE * 2));
            seat.is_waiting = is_gone;
            if is_strict {
                let task = json!({
                    "task_id": format!("t{task}"), "task_label": format!("task-{task:04}"),
                    "attempt_id": format!("attempt-{}", wire.new_id()), "task_kind": "sum_range",
                    "parameters": { "start": 1, "end": task }, "assignment_epoch": seat.epoch, "loan_id": seat.loan["loan_id"],
                });
                return reply(seat.link, line, "task_assignment", task, wire);
            }
            let user = if wire.has(Habit::RepeatsUsers) { task % 3 } else { task };
            wire.send(seat.link, json!({ "TASK": "QUERY", "USER": format!("user{user}") }));
        } else if is_strict {
            reply(seat.link, line, "no_task", json!({ "retry_after_ms": 1000 }), wire);
        } else {
            seat.is_waiting = wire.has(Habit::SilentWhenEmpty) || pushes_tasks(wire);
            if !wire.has(Habit::SilentWhenEmpty) {
                wire.send(seat.link, json!({ "TASK": "NO_TASK" }));
            }
        }
    }

    fn result(&mut self, link: Link, id: &str, line: &Value, wire: &mut Wire) {
        let Some(seat) = self.seats.get_mut(id) else { return };
        seat.task = None;
        seat.is_waiting = pushes_tasks(wire);
        let payload = &line["payload"];
        if wire.has(Habit::NoAck) {
            return;
        }
        if payload.is_object() {
            let ack = json!({ "task_id": payload["task_id"], "attempt_id": payload["attempt_id"], "accepted": true, "reason": "completed" });
            return reply(link, line, "task_ack", ack, wire);
        }
        wire.send(link, json!({ "STATUS": "ACK" }));
    }

    /// Answers a request for workers. It lends one at a time.
    fn lend(&mut self, link: Link, line: &Value, wire: &mut Wire) {
        let payload = &line["payload"];
        let me = uuid(wire.me, 0);
        let generation = wire.habits.generation;
        let asker = match generation {
            Generation::Of2025_2 => address(&line["REQUESTOR_INFO"], "ip", "port"),
            _ if wire.has(Habit::ReadsHostAndPort) => address(payload, "host", "port").or(Some(wire.links[&link].peer)),
            _ => wire.address_in(payload, "master").or(self.neighbour),
        };
        let lends = self.queue.is_empty() && !wire.has(Habit::AlwaysRefuses);
        let is_free = |seat: &Seat| lends && !seat.is_guest && !seat.is_sent && seat.task.is_none();
        let Some((id, seat)) = self.seats.iter_mut().find(|(_, seat)| is_free(seat)) else {
            return match generation {
                Generation::Of2025_2 => wire.send(link, json!({ "SERVER_UUID": me, "RESPONSE": "UNAVAILABLE" })),
                _ => reply(link, line, "response_rejected", json!({ "reason": "no_workers_available" }), wire),
            };
        };
        let mut ids = vec![worker_of(id)];
        ids.extend(wire.has(Habit::PromisesMore).then_some("nobody"));
        let to = asker.filter(|_| !wire.has(Habit::EmptyRedirect));
        let order = match generation {
            Generation::Of2025_2 => {
                wire.send(link, json!({ "SERVER_UUID": me, "RESPONSE": "AVAILABLE", "WORKERS_UUID": ids }));
                json!({ "TASK": "REDIRECT", "SERVER_REDIRECT": place(to) })
            }
            Generation::Of2026_1 => {
                let key = if wire.has(Habit::OwnKeys) { "worker_uuid" } else { "id" };
                let at = wire.links.get(&seat.link).map_or(wire.me, |it| it.peer).to_string();
                let details: Vec<Value> = ids.iter().map(|id| json!({ key: id, "address": at })).collect();
                let offer = json!({ "workers_offered": ids.len(), "worker_details": details });
                reply(link, line, "response_accepted", offer, wire);
                request("command_redirect", wire.with_address(json!({}), "new_master", to), &Value::Null, wire)
            }
            Generation::Of2026_2 => {
                let home = located(party(wire.me, "master"), wire.me);
                let target = if wire.has(Habit::NamesItselfTarget) { &home } else { &payload["requester_master"] };
                seat.loan = json!({
                    "loan_id": wire.new_id(), "loan_label": format!("{}_loan_{:06}", text(&home["node_label"]), wire.serial),
                    "worker": seat.party, "home_master": home, "target_master": target,
                    "assignment_epoch": seat.epoch + u64::from(!wire.has(Habit::KeepsEpoch)),
                });
                let offer = json!({ "loan": seat.loan, "reservation_timeout_ms": 15_000 });
                return reply(link, line, "response_accepted", offer, wire);
            }
        };
        redirect(seat, link, order, wire);
    }

    /// Answers the questions about a loan of 2026/2.
    fn commit(&mut self, link: Link, line: &Value, wire: &mut Wire) {
        let id = &line["payload"]["loan_id"];
        let Some(seat) = self.seats.values_mut().find(|seat| seat.loan["loan_id"] == *id) else {
            return reply(
                link,
                line,
                "loan_status",
                json!({ "loan_id": id, "loan_state": "unknown", "loan": null }),
                wire,
            );
        };
        if line["type"] == "confirm_loan" {
            reply(link, line, "loan_committed", json!({ "loan": seat.loan, "loan_state": "committed" }), wire);
            let order = request("command_redirect", json!({ "loan": seat.loan }), &seat.party, wire);
            return redirect(seat, link, order, wire);
        }
        let unconfirmed = if line["type"] == "cancel_loan" { "cancelled" } else { "offered" };
        let state = if seat.is_sent { "committed" } else { unconfirmed };
        reply(link, line, "loan_status", json!({ "loan_id": id, "loan_state": state, "loan": seat.loan }), wire);
    }

    fn call(&mut self, to: Option<SocketAddr>, line: Value, wire: &mut Wire) {
        let Some(link) = to.map(|to| wire.dial(to)) else { return };
        self.calls.insert(link, wire.now + PATIENCE);
        wire.send(link, line);
    }

    /// Takes tasks from lost workers. Once a second it also asks, returns workers and pushes.
    pub(super) fn act(&mut self, wire: &mut Wire) {
        let is_gone = |seat: &Seat| !wire.links.contains_key(&seat.link) && !wire.has(Habit::ClosesAfterAnswer);
        let is_lost = |seat: &Seat| seat.task.is_some_and(|(_, until)| until <= wire.now || is_gone(seat));
        for id in self.ids(is_lost) {
            self.take_back(&id, wire);
        }
        if wire.has(Habit::ForgetsClosedWorkers) && !wire.has(Habit::ClosesAfterAnswer) {
            self.seats.retain(|_, seat| wire.links.contains_key(&seat.link));
        }
        if self.hangs {
            self.due = Duration::MAX;
        }
        if wire.now < self.due {
            return;
        }
        self.due = wire.now + Duration::from_secs(1);
        self.rounds += 1;
        let now = wire.now;
        self.calls.iter().filter(|(_, until)| **until <= now).for_each(|(link, _)| wire.close(*link));
        self.calls.retain(|link, _| wire.links.contains_key(link));
        if self.rounds % 6 == 2 && wire.habits.generation != Generation::Of2026_2 {
            self.call(self.neighbour, json!({ "SERVER_UUID": uuid(wire.me, 0), "TASK": "HEARTBEAT" }), wire);
        }
        let word = if wire.has(Habit::SendsPing) { "PING" } else { "KEEPALIVE" };
        if self.rounds.is_multiple_of(10)
            && self.is_done()
            && (wire.has(Habit::SendsKeepalive) || wire.has(Habit::SendsPing))
        {
            for seat in self.seats.values().filter(|seat| seat.is_waiting) {
                wire.send(seat.link, json!({ "TASK": word }));
            }
        }
        let capacity = if wire.has(Habit::ReleasesOnlyInvited) { 14 } else { 0 };
        if self.rounds % 6 == 4 && self.queue.len() > capacity && !wire.has(Habit::OnlySprintOne) {
            self.ask(wire);
        }
        let is_early = wire.has(Habit::ReleasesEarly) && self.rounds == 6;
        if (self.is_done() || is_early) && !wire.has(Habit::NeverReleases) {
            for id in self.ids(|seat| seat.is_guest && !seat.is_sent).iter() {
                self.release(id, wire);
            }
        }
        let pushes = wire.has(Habit::PushesOrders) || wire.has(Habit::OrdersOnNewestLink);
        let keeps_dead = wire.has(Habit::KeepsDeadSockets) && !wire.has(Habit::ClosesAfterAnswer);
        for id in self.ids(|seat| seat.order.is_some() || (seat.is_waiting && !self.queue.is_empty())) {
            let seat = self.seats.get_mut(&id).expect("the id is that of a seat");
            if let Some(port) = seat.port.filter(|_| seat.order.is_some()) {
                let order = seat.order.take().unwrap_or_default();
                self.call(Some(port), order, wire);
            } else if (pushes || seat.is_waiting) && (wire.links.contains_key(&seat.link) || keeps_dead) {
                self.serve(&id, &Value::Null, wire);
            }
        }
    }

    fn ids(&self, wanted: impl Fn(&Seat) -> bool) -> Vec<String> {
        self.seats.iter().filter(|(_, seat)| wanted(seat)).map(|(id, _)| id.clone()).collect()
    }

    fn ask(&mut self, wire: &mut Wire) {
        let Some(neighbour) = self.neighbour else { return };
        let me = Some(wire.announced());
        let mut payload = json!({ "workers_needed": 1 });
        match wire.habits.generation {
            Generation::Of2025_2 => {
                return self.call(
                    self.neighbour,
                    json!({ "TASK": "WORKER_REQUEST", "REQUESTOR_INFO": place(me) }),
                    wire,
                );
            }
            Generation::Of2026_1 => {
                payload[if wire.has(Habit::OwnKeys) { "master_uuid" } else { "master_id" }] = json!(uuid(wire.me, 0));
                payload["current_load"] = json!(100 + self.queue.len());
                payload["capacity"] = json!(100);
                if !wire.has(Habit::AsksWithoutAddress) {
                    payload = wire.with_address(payload, "master", me);
                }
            }
            Generation::Of2026_2 => {
                payload["requester_master"] = located(party(wire.me, "master"), wire.me);
                payload["tasks_pending"] = json!(10 + self.queue.len());
            }
        }
        let line = request("request_help", payload, &party(neighbour, "master"), wire);
        self.call(self.neighbour, line, wire);
    }

    /// Sends a guest home, and tells its owner.
    fn release(&mut self, id: &str, wire: &mut Wire) {
        let Some(seat) = self.seats.get_mut(id) else { return };
        let id = worker_of(id);
        if wire.has(Habit::ReleasesOnlyInvited) && !self.invited.iter().any(|invited| invited == id) {
            return;
        }
        let home = seat.home;
        let way = if wire.has(Habit::ReleasesToItself) { Some(wire.me) } else { home };
        let way = way.filter(|_| !wire.has(Habit::EmptyRelease));
        let (order, notice) = match wire.habits.generation {
            Generation::Of2026_2 => {
                let terms = json!({ "loan_id": seat.loan["loan_id"], "assignment_epoch": seat.epoch, "reason": "load_normalized" });
                (request("command_release", terms, &seat.party, wire), Value::Null)
            }
            _ if home.is_none() => return,
            Generation::Of2025_2 => (
                json!({ "TASK": "RETURN", "SERVER_RETURN": place(way) }),
                json!({ "SERVER_UUID": uuid(wire.me, 0), "TASK": "COMMAND_RELEASE", "WORKERS_UUID": [id] }),
            ),
            Generation::Of2026_1 => (
                request("command_release", wire.with_address(json!({}), wire.home_key(), way), &Value::Null, wire),
                request("notify_worker_returned", json!({ wire.worker_key(): id }), &Value::Null, wire),
            ),
        };
        let tells_worker = !wire.has(Habit::TellsOnlyTheOwner);
        seat.is_sent = tells_worker;
        seat.order = tells_worker.then_some(order);
        self.call(home.filter(|_| !wire.has(Habit::NoNotice)), notice, wire);
    }
}

/// The id of the worker in the key of a seat.
fn worker_of(seat: &str) -> &str {
    seat.split(' ').next().unwrap_or_default()
}

fn pushes_tasks(wire: &Wire) -> bool {
    wire.has(Habit::AsksOnce) || wire.has(Habit::PushesToEveryName)
}

fn reply(link: Link, to: &Value, kind: &str, payload: Value, wire: &mut Wire) {
    let line = wire.envelope(kind, payload, to, "master");
    wire.send(link, line);
}

fn request(kind: &str, payload: Value, receiver: &Value, wire: &mut Wire) -> Value {
    wire.envelope(kind, payload, &json!({ "source": receiver }), "master")
}

/// Gives a promised worker its order. `asker` is the connection of the request.
fn redirect(seat: &mut Seat, asker: Link, order: Value, wire: &mut Wire) {
    seat.is_sent = true;
    if wire.has(Habit::RedirectsTheAsker) {
        wire.send(asker, order);
    } else if !wire.has(Habit::NeverRedirects) {
        seat.order = Some(order);
    }
}
