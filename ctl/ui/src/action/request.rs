//! Parses the form that a button or a plan's dialog posts, such as `action=scale&service=web&replicas=3`.

use std::collections::BTreeMap;
use std::fmt;

use shoal_client::exit::usage_error;
use shoal_proto::spec::validate::check_replicas;

/// An action as the user sees it. One verb may stand for several calls, depending on the object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verb {
    Scale,
    Restart,
    RollBack,
    Resume,
    Promote,
    Abort,
    Drain,
    Activate,
    Run,
}

impl Verb {
    const ALL: [Self; 9] = [
        Self::Scale,
        Self::Restart,
        Self::RollBack,
        Self::Resume,
        Self::Promote,
        Self::Abort,
        Self::Drain,
        Self::Activate,
        Self::Run,
    ];

    /// Returns the value of the form's `action` field.
    pub(super) fn key(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    pub(super) const fn label(self) -> &'static str {
        match self {
            Self::Scale => "Scale",
            Self::Restart => "Restart",
            Self::RollBack => "Roll back",
            Self::Resume => "Resume",
            Self::Promote => "Promote",
            Self::Abort => "Abort",
            Self::Drain => "Drain",
            Self::Activate => "Activate",
            Self::Run => "Run now",
        }
    }

    pub(super) const fn css_class(self) -> &'static str {
        match self {
            Self::Promote => "primary",
            Self::Abort | Self::Drain => "danger",
            _ => "",
        }
    }
}

/// The kind of object that an action changes. It displays as the form field that holds the object's name.
#[derive(Debug, Clone, Copy)]
pub(super) enum ActionTarget {
    Service,
    Stack,
    Node,
}

impl fmt::Display for ActionTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Service => "service",
            Self::Stack => "stack",
            Self::Node => "node",
        })
    }
}

#[derive(Debug)]
pub(super) struct ActionRequest {
    pub(super) verb: Verb,
    pub(super) kind: ActionTarget,
    pub(super) name: String,
    /// Set exactly for [`Verb::Scale`].
    pub(super) replicas: Option<u64>,
    /// The revision of a rollback, if it is not the default one.
    pub(super) to: Option<u64>,
    /// Whether a stack's rollback runs the earlier versions of its jobs.
    pub(super) runs_jobs: bool,
    /// The fingerprint of the confirmed plan. Empty in the request for a plan.
    pub(super) fingerprint: String,
}

impl ActionRequest {
    pub(super) fn parse(form: &[u8]) -> anyhow::Result<Self> {
        let fields: BTreeMap<String, String> = form_urlencoded::parse(form).into_owned().collect();
        let field = |name: &str| fields.get(name).map_or("", |value| value.trim());
        let number = |name: &str| {
            let text = field(name);
            let invalid = |_| {
                usage_error(format!(
                    "invalid {name} {text:?}: expected a whole number, such as 3"
                ))
            };
            text.parse::<u64>().map_err(invalid)
        };
        let action = field("action");
        let Some(verb) = Verb::ALL.into_iter().find(|verb| verb.key() == action) else {
            let known = Verb::ALL.map(Verb::key).join(", ");
            return Err(usage_error(format!(
                "unknown action {action:?}: expected one of {known}"
            )));
        };
        let kinds = [ActionTarget::Service, ActionTarget::Stack, ActionTarget::Node];
        let mut named = kinds
            .into_iter()
            .filter(|kind| !field(&kind.to_string()).is_empty());
        let (Some(kind), None) = (named.next(), named.next()) else {
            return Err(usage_error(format!(
                "{action} needs the name of one service, stack or node"
            )));
        };
        let replicas = (verb == Verb::Scale).then(|| number("replicas")).transpose()?;
        check_replicas(replicas.unwrap_or_default()).map_err(usage_error)?;
        Ok(Self {
            verb,
            kind,
            name: field(&kind.to_string()).to_owned(),
            replicas,
            to: fields.contains_key("to").then(|| number("to")).transpose()?,
            runs_jobs: field("jobs") == "run",
            fingerprint: field("plan").to_owned(),
        })
    }
}
