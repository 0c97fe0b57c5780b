//! The cluster's account with the CA, which all jobs share.
//!
//! A CA identifies an account by its key. Registering the stored key therefore finds the existing account, or creates
//! it if the CA has none.

use std::time::Duration;

use instant_acme::{Account, Key};
use rcgen::KeyPair;
use rustls::pki_types::PrivatePkcs8KeyDer;
use shoal_core::controllers::certificate::{AcmeError, AcmeErrorKind};
use shoal_core::ops::ingress::active_ca;
use shoal_core::state::{State, Transaction};
use shoal_proto::object::certificate::AcmeFailureCause;
use shoal_proto::object::ingress::{AcmeAccount, AcmeSettings, Ingress};
use shoal_proto::sensitive::Sensitive;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::commit;
use super::transport::{AcmeTransport, PollTimes, from_library};
use crate::commit::Store;

/// Time for which the waiting jobs share a failed registration instead of repeating it, unless the CA sets a longer one.
const FAILURE_REUSE: Duration = Duration::from_secs(4);

pub(super) struct CaSession {
    pub(super) settings: AcmeSettings,
    pub(super) polls: PollTimes,
    store: Store,
    registration: Mutex<Option<(Instant, Result<Account, AcmeError>)>>,
}

impl CaSession {
    pub(super) fn new(store: Store, settings: AcmeSettings) -> Self {
        Self {
            settings,
            polls: PollTimes::default(),
            store,
            registration: Mutex::default(),
        }
    }

    pub(super) fn is_current(&self, state: &State) -> bool {
        active_ca(state) == Some(&self.settings)
    }

    /// Returns the account, and registers it on first use.
    pub(super) async fn account(&self) -> Result<Account, AcmeError> {
        let mut registration = self.registration.lock().await;
        match &*registration {
            Some((_, Ok(account))) if self.stored(&self.store.state()).is_some() => {
                return Ok(account.clone());
            }
            Some((at, Err(error)))
                if at.elapsed() < FAILURE_REUSE.max(Duration::from_millis(error.retry_after_ms)) =>
            {
                return Err(error.clone());
            }
            _ => {}
        }
        let result = self.register().await;
        *registration = Some((Instant::now(), result.clone()));
        result
    }

    /// Makes the next job register the account again.
    pub(super) async fn forget_account(&self) {
        self.registration
            .lock()
            .await
            .take_if(|(_, result)| result.is_ok());
    }

    async fn register(&self) -> Result<Account, AcmeError> {
        let directory = &self.settings.directory;
        let new = AcmeAccount {
            directory: directory.clone(),
            key_pem: generate_key()?,
            url: None,
        };
        self.save(&new).await;
        let stored = self.stored(&self.store.state()).cloned().ok_or_else(superseded)?;
        let der = PrivatePkcs8KeyDer::from(
            KeyPair::from_pem(&stored.key_pem.0)
                .map_err(from_key_error)?
                .serialize_der(),
        );
        let key = Key::from_pkcs8_der(der.clone_key()).map_err(from_library)?;
        let builder = Account::builder_with_http(Box::new(
            AcmeTransport::open(&self.settings, self.polls.clone()).await?,
        ));
        let created = builder
            .create_from_key((key, der.into()), directory.clone())
            .await;
        let (account, _) = created.map_err(from_library)?;
        self.save(&AcmeAccount {
            url: Some(account.id().to_owned()),
            ..stored
        })
        .await;
        let contact = self
            .settings
            .email
            .as_ref()
            .map(|email| format!("mailto:{email}"));
        match account.update_contacts(contact.as_deref().as_slice()).await {
            Err(error) if contact.is_some() => Err(from_library(error)),
            // A CA may refuse an empty list of contacts.
            _ => Ok(account),
        }
    }

    fn stored<'s>(&self, state: &'s State) -> Option<&'s AcmeAccount> {
        let account = state.ingress()?.account.as_ref()?;
        (account.directory == self.settings.directory).then_some(account)
    }

    /// Stores the account, unless another key is stored for the same CA.
    async fn save(&self, account: &AcmeAccount) {
        commit(&self.store, "ingress acme register", |state| {
            let mut transaction = Transaction::new();
            if let Some(ingress) = state.ingress()
                && self.is_current(state)
                && self
                    .stored(state)
                    .is_none_or(|stored| stored.key_pem == account.key_pem && stored != account)
            {
                transaction.put(Ingress {
                    account: Some(account.clone()),
                    ..Ingress::clone(ingress)
                });
            }
            transaction
        })
        .await;
    }
}

/// Returns a new ECDSA P-256 key in PEM format.
pub(super) fn generate_key() -> Result<Sensitive, AcmeError> {
    Ok(Sensitive(
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .map_err(from_key_error)?
            .serialize_pem(),
    ))
}

pub(super) fn from_key_error(error: rcgen::Error) -> AcmeError {
    AcmeErrorKind::Refused.error(
        AcmeFailureCause::Other,
        format!("cannot use the private key: {error}"),
    )
}

/// Returns the error that ends a job whose write no longer applied.
pub(super) fn superseded() -> AcmeError {
    AcmeErrorKind::Transient.error(AcmeFailureCause::Other, "the settings changed during the order")
}
