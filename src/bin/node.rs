//! The program `node`: a launcher for `mutirao` that leaves to Node.js what is meant for it.

// The source is included, because naming the library would link all of it.
#[path = "../cli/launcher.rs"]
#[allow(unreachable_pub, reason = "the library publishes the same module")]
mod launcher;

fn main() -> std::process::ExitCode {
    launcher::main()
}
