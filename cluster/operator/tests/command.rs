//! Tests of the binary.

use std::process::Command;

#[test]
fn a_start_without_kubernetes_fails_with_a_hint() {
    let output =
        Command::new(env!("CARGO_BIN_EXE_stria-operator")).env_clear().env("KUBECONFIG", "/missing").output();
    let output = output.unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("\nhint: apply deploy/crd.yaml"));
}
