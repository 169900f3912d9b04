//! Operations on the accounts of the store. AWS has them in another service; these are this
//! server's own.

use stria_accounts::{AccessKey, Account, Change};

use crate::{
    ApiCall, Plan,
    error::{ApiError, Code},
    response::{self, Node, Response},
};

fn shown(account: &Account) -> Node {
    let record = &account.record;
    Node::Fields(vec![
        ("Id", record.id.as_str().into()),
        ("Name", record.name.as_str().into()),
        ("Arn", format!("arn:aws:iam::{}:root", record.id).into()),
        ("CanonicalId", record.canonical_id.as_str().into()),
        ("CreateDate", Node::Time(record.created_ms)),
    ])
}

impl ApiCall<'_> {
    pub fn check_operator(&self) -> Result<(), ApiError> {
        if self.request.principal.is_operator {
            // The policy of the operator's access key or session may still deny it.
            return self.check("*");
        }
        let text = "Only the operator, who has the root credentials of the server, may do this.";
        Err(ApiError::new(Code::AccessDenied, text.to_owned()))
    }

    /// A text of random digits of the given base, made of random letters.
    fn random_digits(&self, count: usize, base: u32) -> String {
        let digit = |letter: char| char::from_digit(u32::from(letter) % base, base).unwrap_or('0');
        (self.request.random)(count).chars().map(digit).collect()
    }

    /// Makes an account and an access key for its root user.
    pub fn create_account(&self) -> Result<Plan, ApiError> {
        self.check_operator()?;
        let name = self.form.name("AccountName")?;
        let key = self.new_key(None)?;
        let (canonical_id, now_ms) = (self.random_digits(64, 16), self.request.now_ms);
        let id = format!("1{}", self.random_digits(11, 10));
        let mut key_shown = response::key(&key.0, "", now_ms);
        key_shown.push(("SecretAccessKey", key.1.into()));
        let record = stria_accounts::AccountRecord {
            id: id.clone(),
            name: name.clone(),
            canonical_id: canonical_id.clone(),
            created_ms: now_ms,
            quota: None,
        };
        let response =
            vec![("Account", shown(&Account::new(record))), ("AccessKey", Node::Fields(key_shown))];
        let change = Change::CreateAccount { name, canonical_id, now_ms, root_key: Some(key.0) };
        let plan = self.changes(change, Response::with(response));
        Ok(Plan {
            command: plan.command.map(|command| stria_accounts::Command { account: id, ..command }),
            ..plan
        })
    }

    pub fn list_accounts(&self) -> Result<Plan, ApiError> {
        self.check_operator()?;
        let all = Node::List(self.request.accounts.all().map(|account| shown(account)).collect());
        Ok(self.reads(Response::with(vec![("Accounts", all), ("IsTruncated", false.into())])))
    }

    /// Removes the account that the request names; the operator's own stays.
    pub fn delete_account(&self) -> Result<Plan, ApiError> {
        self.check_operator()?;
        self.form.needed("AccountId")?;
        if self.request.principal.account.as_deref() == Some(&*self.account.record.id) {
            let text = "This account is the operator's own, and stays.";
            return Err(ApiError::new(Code::DeleteConflict, text.to_owned()));
        }
        Ok(self.changes(Change::DeleteAccount, Response::EMPTY))
    }

    /// A new access key and its secret, for a user or, without a name, for the root user.
    pub fn new_key(&self, user: Option<String>) -> Result<(AccessKey, String), ApiError> {
        let (id, secret) = (format!("AKIA{}", (self.request.random)(16)), (self.request.random)(40));
        let sealed = (self.request.seal)(&id, &secret).ok_or_else(no_root_key)?;
        let key = AccessKey {
            id,
            user,
            sealed,
            is_active: true,
            created_ms: self.request.now_ms,
            ..AccessKey::default()
        };
        Ok((key, secret))
    }
}

/// The error of a store that cannot keep secrets.
pub fn no_root_key() -> ApiError {
    let text = "The server has no encryption key with which it could keep the secret.";
    ApiError::new(Code::ServiceFailure, text.to_owned())
}
