//! Handles LOAD: reports how busy this node is. `crate::load` measures that, and decides when the node is overloaded.

use mutirao_state_machine::LinkId;
use mutirao_wire::{Body, LoadAnswer, RequestId};

use crate::node::subjects::{Peers, SelfDescription};

impl Peers<'_> {
    pub(in crate::node) fn on_load(&mut self, link: LinkId, id: Option<RequestId>) {
        let answer = self.description().load_answer();
        self.outbox.answer(link, id, Body::LoadAnswer(Box::new(answer)));
    }
}

impl SelfDescription<'_> {
    pub(in crate::node) fn load_answer(&self) -> LoadAnswer {
        let config = self.load.config();
        LoadAnswer {
            server_id: self.own.identity.server_id.clone(),
            load: self.load.report(),
            score: self.load.score(),
            hot: self.load.is_hot(),
            capacity: config.capacity,
            release: config.release,
            hold: config.hold,
            cpu_threshold: config.cpu_threshold,
        }
    }
}
