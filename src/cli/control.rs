//! `node drain`, `resume` and `release`: decide about one worker.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::command_output::{CommandOutput, Form};
use super::node_args::RequestArgs;
use super::question::question;
use crate::text::printable;
use crate::wire::{Body, Control, ControlAction, ControlAnswer, ServerId};

#[derive(Args, Debug)]
pub(super) struct ControlArgs {
    /// Name or id of the worker, as printed by `node workers`
    #[arg(value_parser = |text: &str| ServerId::new(text).ok_or("expected the name or id of a worker"))]
    worker: ServerId,

    #[command(flatten)]
    request: RequestArgs,
}

#[derive(Debug, Subcommand)]
pub(super) enum ControlCommand {
    /// Let a worker finish its jobs, and give it no more
    Drain(ControlArgs),
    /// Give jobs to a drained worker again
    Resume(ControlArgs),
    /// End the loan of a worker, so that it goes home
    Release(ControlArgs),
}

/// Sends the request, and prints what happens now.
pub(super) fn run(command: ControlCommand) -> u8 {
    let (action, ControlArgs { worker, request }) = match command {
        ControlCommand::Drain(args) => (ControlAction::Drain, args),
        ControlCommand::Resume(args) => (ControlAction::Resume, args),
        ControlCommand::Release(args) => (ControlAction::Release, args),
    };
    let answer = question(&mut request.to.open(), Body::Control(Box::new(Control { action, worker })), Duration::ZERO);
    CommandOutput::answer(answer, Form::here(request.json), |answer: ControlAnswer| printable(&answer.detail)).print()
}
