//! `shoal operator`: manages who may use the cluster, and with which role.

mod list;

use anyhow::Context as _;
use clap::builder::{PossibleValue, PossibleValuesParser};
use clap::{ArgGroup, Args, Subcommand};
use shoal_client::api::{
    CREDENTIAL_VARIABLE, ClusterClient, IssuedToken, NewOperator, OperatorUpdate, StringList,
};
use shoal_client::exit::{Exit, usage_error};
use shoal_client::session::Session;
use shoal_proto::object::grant::Grant;
use shoal_proto::object::operator::{TOKEN_LIFETIME_MS, validate_name, validate_pattern};
use shoal_terminal::render::output::{FormatArgs, ListArgs, print_line, write_stdout};
use shoal_text::time::format_age;
use shoal_text::values::parse_days_or_duration_ms;

use super::write_each;

/// The grants that `--allow` accepts, for the help text.
macro_rules! grants_help {
    () => {
        "A deployer's services may use only their own stack's objects, and nothing of the host. Grants are the exceptions:
  network:NAME, secret:NAME, config:NAME, volume:NAME   an object outside the stack; NAME may contain *
  name:NAME            an object name without the stack's prefix, or a DNS name on a shared network
  host:NAME            a hostname in a route, such as shop.example.com or *.example.com
  registry:HOST        the cluster's credentials for a registry
  backup-target:NAME   a bucket for backups
  port:N, subnet:CIDR  a system port other than 80 and 443; a subnet outside the address pools
  path:PATH, path-ro:PATH, device:PATH, capability:NAME, option:KEY   access to the host, and other restricted options
A denied command prints the grants that it needs.\n\n"
    };
}

/// Subcommands of `shoal operator`.
#[derive(Debug, Subcommand)]
pub enum OperatorCommand {
    /// Add an operator, and print a one-use token for `context create` or a credential for CI
    #[command(after_help = concat!(grants_help!(), "Examples:\n  shoal operator add ann --role admin\n  shoal operator add bob \
        --role deployer --stack 'shop*' --allow network:proxy --expires 90d\n  shoal operator add ci --role deployer --stack \
        shop --credential"))]
    Add(AddArgs),
    /// List operators, with their last use
    #[command(visible_alias = "list", after_help = "Filters: id, name, role, status")]
    Ls(ListArgs),
    /// Change the name, role, stacks, grants or expiry of operators
    #[command(after_help = concat!(grants_help!(), "Examples:\n  shoal operator update bob ci --allow network:proxy\n  shoal \
        operator update bob --name robert"))]
    Update(UpdateArgs),
    /// Print a new token or credential for an operator; its current certificate stops working
    #[command(after_help = "Example:\n  shoal operator token ci --credential")]
    Token {
        /// Name or ID
        operator: String,
        /// Output options.
        #[command(flatten)]
        output: TokenArgs,
    },
    /// Revoke operators; their open streams end too
    #[command(after_help = "Example:\n  shoal operator revoke bob")]
    Revoke {
        /// Names or IDs
        #[arg(required = true)]
        operators: Vec<String>,
    },
    /// Show your own name, role and rights
    Whoami(FormatArgs),
}

/// Arguments of `operator add`.
#[derive(Debug, Args)]
pub struct AddArgs {
    /// Name of the operator, such as ann or ann@example.com
    #[arg(value_parser = validate_name)]
    name: String,
    /// Role of the operator
    #[arg(long, value_parser = roles())]
    role: String,
    /// Limit a deployer to the stacks that match; * matches any text (repeatable)
    #[arg(long, value_name = "PATTERN", value_parser = validate_pattern)]
    stack: Vec<String>,
    /// Give a deployer a grant (repeatable)
    #[arg(long, value_name = "GRANT")]
    allow: Vec<Grant>,
    /// End the access after this long, such as 90d or 12h
    #[arg(long, value_name = "DURATION", default_value = "never", value_parser = parse_expiry)]
    expires: u64,
    #[command(flatten)]
    output: TokenArgs,
}

/// Arguments of `operator update`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("change").required(true).multiple(true))]
pub struct UpdateArgs {
    /// Names or IDs
    #[arg(required = true)]
    operators: Vec<String>,
    /// New name
    #[arg(long, group = "change", value_parser = validate_name)]
    name: Option<String>,
    /// New role; removes the stack patterns and grants of the old one
    #[arg(long, group = "change", value_parser = roles())]
    role: Option<String>,
    /// Limit a deployer to the stacks that match (repeatable; replaces all patterns)
    #[arg(long, group = "change", value_name = "PATTERN", value_parser = validate_pattern)]
    stack: Vec<String>,
    /// Remove a deployer's stack patterns
    #[arg(long, group = "change", conflicts_with = "stack")]
    all_stacks: bool,
    /// Give a deployer a grant (repeatable)
    #[arg(long, group = "change", value_name = "GRANT")]
    allow: Vec<Grant>,
    /// Withdraw a grant; running services are not changed (repeatable)
    #[arg(long, group = "change", value_name = "GRANT")]
    disallow: Vec<Grant>,
    /// End the access after this long from now, such as 90d, or never
    #[arg(long, group = "change", value_name = "DURATION", value_parser = parse_expiry)]
    expires: Option<u64>,
    /// Let the operators in again after a restore of the cluster
    #[arg(long, group = "change")]
    confirm: bool,
}

/// Selects the form in which a new token is printed.
#[derive(Debug, Args)]
pub struct TokenArgs {
    /// Print a credential for the variable SHOAL_CREDENTIAL, which needs no context
    #[arg(long)]
    credential: bool,
    /// Only print the token or the credential
    #[arg(short, long)]
    quiet: bool,
}

fn roles() -> PossibleValuesParser {
    PossibleValuesParser::new([
        PossibleValue::new("viewer")
            .help("Read state and events, without environment values, config content or logs"),
        PossibleValue::new("deployer").help("Also deploy, scale, roll back, read logs and exec"),
        PossibleValue::new("admin").help("Do everything"),
    ])
}

/// Parses a lifetime into milliseconds, with zero for `never`.
fn parse_expiry(text: &str) -> Result<u64, &'static str> {
    match parse_days_or_duration_ms(text) {
        _ if text == "never" => Ok(0),
        Ok(ms) if ms > 0 => Ok(ms),
        _ => Err("expected never, or a positive duration in d, h, m or s, such as 90d"),
    }
}

impl OperatorCommand {
    pub(crate) async fn run(self, session: &Session) -> anyhow::Result<Exit> {
        match self {
            Self::Add(args) => add(session, args).await,
            Self::Ls(args) => list::list(session, args).await,
            Self::Update(args) => update(session, args).await,
            Self::Token { operator, output } => {
                let mut cluster = session.cluster().await?;
                let token = cluster.replace_operator_token(&operator).await?;
                print_token(&cluster, &operator, &token, &output).await
            }
            Self::Revoke { operators } => {
                write_each(session, &operators, async |cluster, name| {
                    cluster.revoke_operator(name).await
                })
                .await
            }
            Self::Whoami(args) => list::who_am_i(session, args).await,
        }
    }
}

async fn add(session: &Session, args: AddArgs) -> anyhow::Result<Exit> {
    let operator = NewOperator {
        name: args.name.clone(),
        role: args.role,
        stacks: args.stack,
        grants: to_strings(&args.allow),
        expires_in_ms: args.expires,
        ..NewOperator::default()
    };
    let mut cluster = session.cluster().await?;
    let token = cluster.add_operator(operator).await?;
    print_token(&cluster, &args.name, &token, &args.output).await
}

async fn update(session: &Session, args: UpdateArgs) -> anyhow::Result<Exit> {
    if args.name.is_some() && args.operators.len() > 1 {
        return Err(usage_error("--name applies to one operator: name only that one"));
    }
    let update = OperatorUpdate {
        name: args.name.unwrap_or_default(),
        role: args.role.unwrap_or_default(),
        // `None` keeps the patterns, and an empty list allows all stacks.
        stacks: (args.all_stacks || !args.stack.is_empty()).then_some(StringList { values: args.stack }),
        grants_add: to_strings(&args.allow),
        grants_rm: to_strings(&args.disallow),
        expires_in_ms: args.expires,
        confirm: args.confirm,
        ..OperatorUpdate::default()
    };
    let update_one = async |cluster: &mut ClusterClient, name: &str| {
        let r#ref = name.to_owned();
        cluster
            .update_operator(OperatorUpdate {
                r#ref,
                ..update.clone()
            })
            .await
    };
    write_each(session, &args.operators, update_one).await
}

fn to_strings(grants: &[Grant]) -> Vec<String> {
    grants.iter().map(Grant::to_string).collect()
}

/// Prints an operator's new token, or with `--credential` exchanges it for a credential and prints that.
async fn print_token(
    cluster: &ClusterClient,
    name: &str,
    token: &IssuedToken,
    output: &TokenArgs,
) -> anyhow::Result<Exit> {
    if output.credential {
        let credential = cluster.redeem(&token.token).await.with_context(|| {
            format!("operator {name} has no credential yet; try again with `shoal operator token {name} --credential`")
        })?;
        if !output.quiet {
            anstream::eprintln!(
                "Keep this credential secret, and set it as {CREDENTIAL_VARIABLE} where {name} runs shoal:"
            );
        }
        print_line(credential.reveal().as_str());
    } else if output.quiet {
        print_line(&token.token);
    } else {
        let manager = token.managers.first().map_or("ADDR", String::as_str);
        let lifetime = format_age(TOKEN_LIFETIME_MS);
        write_stdout(&format!(
            "Run this on the workstation of {name} (single use, valid for {lifetime}):\n\n    shoal context create NAME --manager \
             {manager} --token {}\n",
            token.token
        ));
        if cluster.is_through_ssh() {
            write_stdout(
                "\nIf that port is closed to the workstation, pass all managers as `--manager ssh://USER@HOST,ssh://USER@HOST,...`.\n",
            );
        }
    }
    Ok(Exit::Success)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::parse_expiry;
    use crate::cli::Cli;

    #[test]
    fn parses_expiry_as_a_positive_duration_or_never() {
        assert_eq!(
            ["90d", "1h30m", "never"].map(parse_expiry),
            [Ok(90 * 86_400_000), Ok(5_400_000), Ok(0)]
        );
        for invalid in ["0", "0d", "-1d", "90", "soon", ""] {
            assert!(parse_expiry(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn invalid_arguments_are_rejected_with_the_expected_form() {
        for (line, expected) in [
            ("add ann", "--role"),
            ("add ann --role root", "viewer, deployer, admin"),
            ("add a/b --role admin", "letters, digits"),
            ("add ann --role deployer --stack a,b", "with * for any text"),
            ("add ann --role deployer --allow proxy", "KIND:NAME"),
            ("update ann", "--role"),
            ("revoke", "OPERATORS"),
        ] {
            let words = ["shoal", "operator"].into_iter().chain(line.split(' '));
            let error = Cli::try_parse_from(words).unwrap_err().to_string();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}
