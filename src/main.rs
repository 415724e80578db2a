//! The `catena` binary. All of its code is in the library of the same name.

fn main() -> std::process::ExitCode {
    catena::main()
}
