//! Runs the gateway. Its code is a library, so that the tests can run it too.

fn main() -> std::process::ExitCode {
    catena_gateway::run(std::env::args_os())
}
