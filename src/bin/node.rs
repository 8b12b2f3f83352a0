//! The program `node`: a launcher for `mutirao` that forwards Node.js command lines to Node.js.

// Include the source file directly, because importing it from the library would link the whole library.
#[path = "../cli/launcher.rs"]
#[allow(unreachable_pub, reason = "the library publishes the same module")]
mod launcher;

fn main() -> std::process::ExitCode {
    launcher::main()
}
