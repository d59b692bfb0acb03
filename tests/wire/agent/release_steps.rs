//! Which steps `scripts/release.sh` repeats after a failure. The steps themselves are mocks.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use crate::support::process::{Folder, run};

/// A mock step. It logs its name, fails if that is `FAILING`, and edits the checkout if it is
/// `EDITING`. As `make image`, it also writes the shipped program and a package. As
/// `make chart`, it installs Helm, which no earlier step has left in the build directory. As
/// `nice`, it is the build beside the other steps, whose failure does not count.
const STEP: &str = r#"#!/bin/sh
step=${0##*/}
[ "$step" != nice ] || exit 1
[ "$step" != make ] || step=$1
printf '%s ' "$step" >>../steps
[ "$step" != image ] || { echo $$ >../shipped && touch dist/package; }
[ "$step" != chart ] || install -D "$0" ../target/helm/bin/helm
[ "$step" != "${EDITING:-}" ] || touch edited
[ "$step" != "${FAILING:-}" ]
"#;

const UNTIL_ROBUSTNESS: &str = "minimums image release.sh systemd suites robustness ";

/// The variables that select a part of the tests.
const SELECTORS: [&str; 10] = [
    "TESTS",
    "SUITES",
    "HELM",
    "SYSTEMD",
    "SEED",
    "RUNS",
    "FUZZ_SECONDS",
    "FUZZ_TARGETS",
    "KAT_HOLDS",
    "KAT_CHECKED",
];

/// A git checkout in which all programs that the script calls are mocks.
struct Checkout(Folder);

impl Checkout {
    /// Returns a checkout whose release has failed in the step `robustness`.
    fn after_failure() -> Self {
        let checkout = Self(Folder::new());
        for mock in ["bin/make", "bin/nice", ".ci/run", "tests/release.sh", "tests/arm64.sh"] {
            let path = checkout.0.path("checkout").join(mock);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, STEP).unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
        }
        run(&mut checkout.shell("echo /dist >.gitignore && git init && git add ."));
        checkout.commit();
        assert_eq!(checkout.release("FAILING=robustness"), Err(UNTIL_ROBUSTNESS.into()));
        checkout
    }

    fn shell(&self, line: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", line]).current_dir(self.0.path("checkout"));
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
        command.env("GIT_CONFIG_GLOBAL", "/dev/null").env("SOURCE", env!("CARGO_MANIFEST_DIR"));
        command
    }

    fn commit(&self) {
        run(&mut self.shell("git -c user.name=kat -c user.email= commit --allow-empty -m next"));
    }

    /// Runs the script with these variables, and returns the steps that it has run.
    fn release(&self, variables: &str) -> Result<String, String> {
        let script = r#"sh "$SOURCE/scripts/release.sh" ../target peers ../shipped"#;
        let line = format!(": >../steps && PATH=bin:$PATH {variables} {script}");
        let has_passed = self.shell(&line).status().unwrap().success();
        assert_eq!(self.0.path("checkout/dist/SHA256SUMS").exists(), has_passed);
        let steps = fs::read_to_string(self.0.path("steps")).unwrap();
        if has_passed { Ok(steps) } else { Err(steps) }
    }
}

#[test]
fn a_release_resumes_at_the_step_that_failed() {
    let checkout = Checkout::after_failure();
    let rest = "kubernetes dist arm64.sh helm run chart helm ";
    assert_eq!(checkout.release(""), Ok(format!("release.sh robustness {rest}")));
    assert_eq!(checkout.release(""), Ok(format!("{UNTIL_ROBUSTNESS}{rest}")), "a new release");
}

#[test]
fn a_release_resumes_after_the_checks_of_the_program() {
    let checkout = Checkout::after_failure();
    checkout.release("FAILING=run").unwrap_err();
    let steps = "release.sh dist arm64.sh run chart ";
    assert_eq!(checkout.release("FAILING=chart"), Err(steps.into()));
    assert_eq!(checkout.release(""), Ok("release.sh dist arm64.sh chart helm ".into()));
}

#[test]
fn another_commit_or_argument_repeats_all_steps() {
    let checkout = Checkout::after_failure();
    checkout.commit();
    for variables in ["FAILING=robustness", "FAILING=robustness MAKEFLAGS='-- PGO=0'"] {
        assert_eq!(checkout.release(variables), Err(UNTIL_ROBUSTNESS.into()), "{variables}");
    }
}

#[test]
fn a_replaced_program_is_packed_and_tested_again() {
    let checkout = Checkout::after_failure();
    fs::write(checkout.0.path("shipped"), "another build").unwrap();
    let steps = "image release.sh systemd suites robustness ";
    assert_eq!(checkout.release("FAILING=robustness"), Err(steps.into()));
}

#[test]
fn a_step_does_not_count_if_the_checkout_changed_while_it_ran() {
    let checkout = Checkout::after_failure();
    let steps = "release.sh robustness ";
    assert_eq!(checkout.release("EDITING=robustness"), Err(steps.into()));
    fs::remove_file(checkout.0.path("checkout/edited")).unwrap();
    assert_eq!(checkout.release("FAILING=robustness"), Err(steps.into()));
}

#[test]
fn a_release_fails_if_the_checkout_changed_during_the_last_build() {
    let steps = "release.sh robustness kubernetes dist ";
    assert_eq!(Checkout::after_failure().release("EDITING=dist"), Err(steps.into()));
}

#[test]
fn a_selection_of_tests_is_refused() {
    let checkout = Checkout::after_failure();
    for name in SELECTORS {
        assert_eq!(checkout.release(&format!("{name}=1")), Err(String::new()), "{name}");
    }
}

#[test]
fn a_soak_resumes_and_prints_the_time_of_each_step() {
    let checkout = Checkout::after_failure();
    let soak = |variables: &str| {
        let script = r#"sh "$SOURCE/scripts/soak.sh" ../target"#;
        let line = format!(": >../steps && PATH=bin:$PATH {variables} {script}");
        let printed = String::from_utf8(checkout.shell(&line).output().unwrap().stdout).unwrap();
        (fs::read_to_string(checkout.0.path("steps")).unwrap(), printed)
    };
    assert_eq!(soak("FAILING=fuzz").0, "test-more ".repeat(7) + "fuzz ");

    let (steps, printed) = soak("");
    assert_eq!(steps, "fuzz robustness robustness ");
    let (_, times) = printed.split_once("their minutes:\n").unwrap();
    assert_eq!(times.lines().count(), 11, "{times}");
    assert!(times.contains("  make fuzz\n") && times.ends_with("  in all\n"), "{times}");
}
