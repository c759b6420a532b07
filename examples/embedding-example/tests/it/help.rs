//! Tests the help pages of the program.

#[test]
fn help_shows_only_subcommands_that_exist() {
    test_support::check_help_of_program(env!("CARGO_BIN_EXE_axum-counter"));
}
