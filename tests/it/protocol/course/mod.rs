//! Generation 2026/2 of the course protocol.

mod cases;
mod commands;
mod faults;
mod teams;
mod variants;
