//! Ledgers and bearer tokens, and the helpers that their tests share.

mod api;
mod history;
mod tokens;

use serde_json::Value;
use stria_harness::*;

#[track_caller]
fn json(response: Response) -> Value {
    serde_json::from_slice(&response.expect(200).body).expect("JSON")
}

#[track_caller]
fn expect_code(response: Response, status: u16, code: &str) {
    let error: Value = serde_json::from_slice(&response.expect(status).body).expect("JSON");
    assert_eq!(error["code"], code);
}
