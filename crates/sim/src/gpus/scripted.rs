//! A simulated lab that a test drives step by step. Each job's name begins with the initial of its user.

use std::time::Duration;

use mutirao_core::Input;
use mutirao_state_machine::grace_policy::GracePolicy;
use mutirao_state_machine::{LinkId, Outcome, Output, RunId};
use mutirao_wire::cause::Cause;
use mutirao_wire::decode;
use serde_json::{Value, json};

use super::SECOND;
use crate::host::address;
use crate::machine::MachineEvent;
use crate::needs::SimResources;
use crate::network::HostId;
use crate::plan::{SimProgram, masters};
use crate::scale::{self, ClusterSize};
use crate::slots::SlotPlan;
use crate::world::World;

const CLIENT: LinkId = LinkId(1 << 40);

/// A lab whose jobs run until they are stopped.
pub(super) struct ScriptedLab {
    pub(super) world: World,
    pub(super) running: Vec<(HostId, RunId, String)>,
    pub(super) stopped: usize,
    /// Whether a run that is told to stop ends at once.
    pub(super) stops_at_once: bool,
}

impl ScriptedLab {
    /// Starts `count` masters, and a worker for each item: its master, and its numbers of slots and GPUs.
    pub(super) fn with_workers(count: usize, workers: impl Iterator<Item = (HostId, u32, u64)>) -> ScriptedLab {
        let mut plan = scale::plan(ClusterSize { masters: count, workers: 1, slots: 1 }, [].into(), 1);
        plan.programs = masters(count, 0);
        for (home, slots, gpus) in workers {
            let mut resources = SimResources::with_cards(slots.into(), gpus);
            resources.memory = 100;
            plan.resources.insert(plan.programs.len(), resources);
            plan.programs.push(SimProgram::Worker { home, masters: vec![home], slots, relief: false });
        }
        plan.slots = SlotPlan::all_lending(&plan.programs);
        plan.grace_policy = GracePolicy::Growing;
        plan.jobs.count = 1;
        plan.safety = SECOND * 100_000;
        let mut lab = ScriptedLab { world: World::new(plan), running: Vec::new(), stopped: 0, stops_at_once: true };
        lab.world.run_commands = Some(Vec::new());
        lab.world.begin();
        lab.advance(SECOND * 10);
        for master in 0..count {
            lab.deliver(master, Input::LinkOpened { link: CLIENT, local: address(master), remote: address(master) });
        }
        lab
    }

    pub(super) fn deliver(&mut self, host: HostId, input: Input) {
        self.world.deliver(host, MachineEvent::Input(input)).unwrap();
    }

    pub(super) fn submit(&mut self, master: HostId, name: &str, mut line: Value) {
        line["TASK"] = json!("SUBMIT");
        line["SERVICE"] = json!("work");
        line["OWNER"] = json!(name[..1]);
        line["PARAMS"] = json!(name);
        line.as_object_mut().unwrap().entry("TIMEOUT_MS").or_insert(json!(86_400_000));
        self.deliver(master, Input::Message { link: CLIENT, message: decode(line.to_string().as_bytes()).unwrap() });
    }

    pub(super) fn advance(&mut self, time: Duration) {
        let until = self.world.context.now + time;
        while self.world.context.now < until {
            self.world.step().unwrap();
            for (host, command) in self.world.run_commands.replace(Vec::new()).unwrap() {
                if let Output::Start(run) = command {
                    self.running.push((host, run.run, run.params.as_str().trim_matches('"').to_owned()));
                } else if let Output::StopRun { run } = command {
                    self.stopped += 1;
                    if self.stops_at_once {
                        self.end_stopped(host, run);
                    }
                }
            }
        }
    }

    pub(super) fn end_stopped(&mut self, host: HostId, run: RunId) {
        self.running.retain(|(worker, other, _)| (*worker, *other) != (host, run));
        let outcome = Outcome::Failed { detail: "stopped".into(), result: None, retry: true, cause: Cause::Other };
        self.deliver(host, Input::Finished { run, outcome });
    }
}
