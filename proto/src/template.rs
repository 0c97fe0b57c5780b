//! Runs the Go template of a secret or config within limits on time and memory.
//!
//! A template is a program from a deployer, and the root agent runs it. The template engine limits only its depth and
//! its `range` iterations, and has no hook for further limits. [`BoundedTemplate`] therefore adds two budgets:
//!
//! - **Steps.** A call to a counting function is inserted at the start of every template and `range` body, which are
//!   the only parts that can run repeatedly. It counts the size of that body.
//! - **Bytes.** Each function whose cost depends on its arguments is wrapped. The wrapper counts the largest possible
//!   result before the function allocates it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use gotmpl::parse::{ActionNode, CommandNode, Expr, ListNode, Node, Number, Parser, PipeNode};
use gotmpl::{MissingKey, Template, TemplateError, Value};

use crate::object::config::CONFIG_BYTES_MAX;

/// Maximum total number of `range` iterations.
const RANGE_ITERATIONS_MAX: u64 = 100_000;
/// Maximum number of steps. A step is a piece of text, an action or an operand.
const STEPS_MAX: usize = 1_000_000;
/// Maximum total size of the values that the functions process.
const VALUE_BYTES_MAX: usize = 16 << 20;
/// Time limit, for the few steps whose cost the budgets do not reflect, such as the lookup of a very long name.
const TIME_LIMIT: Duration = Duration::from_secs(10);
/// Maximum number of `else if` and `else with` branches. The parser recurses for each, without a limit of its own.
const ELSE_BRANCHES_MAX: usize = 1_000;
/// Stack size for the deepest template that these limits allow. Only the part in use takes memory.
const STACK_BYTES: usize = 64 << 20;

/// The size that is counted for a number or a boolean.
const SCALAR_BYTES: usize = 8;
/// The largest factor by which escaping, as in `\u003C`, enlarges a string.
const ESCAPE_FACTOR: usize = 6;
/// The largest width that `printf` accepts.
const WIDTH_MAX: usize = 65_535;

/// The names of the top-level template and of the counting function.
const MAIN: &str = "\0main";
const COUNT_STEPS: &str = "\0steps";

const COMPARISONS: [&str; 6] = ["eq", "ne", "lt", "le", "gt", "ge"];
const STRING_FUNCTIONS: [&str; 7] = ["print", "println", "printf", "slice", "html", "js", "urlquery"];

type TemplateResult<T> = Result<T, TemplateError>;

/// A Go template engine for one run of an untrusted template.
pub struct BoundedTemplate {
    template: Template,
    budget: Arc<TemplateBudget>,
}

struct TemplateBudget {
    steps: AtomicUsize,
    bytes: AtomicUsize,
    started: Instant,
}

impl TemplateBudget {
    fn spend_steps(&self, steps: usize) -> TemplateResult<()> {
        if self.steps.fetch_add(steps, Ordering::Relaxed) + steps > STEPS_MAX {
            return Err(over_limit(&format!("{STEPS_MAX} steps")));
        }
        if self.started.elapsed() > TIME_LIMIT {
            return Err(over_limit(&format!("{TIME_LIMIT:?}")));
        }
        Ok(())
    }

    fn spend_bytes(&self, bytes: usize) -> TemplateResult<()> {
        if bytes > VALUE_BYTES_MAX || self.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > VALUE_BYTES_MAX
        {
            return Err(over_limit(&format!("{} MiB of values", VALUE_BYTES_MAX >> 20)));
        }
        Ok(())
    }
}

fn over_limit(limit: &str) -> TemplateError {
    TemplateError::Exec(format!("the template exceeds the limit of {limit}: simplify it"))
}

impl Default for BoundedTemplate {
    /// Creates an engine with Go's built-in functions, in which a missing key is an error.
    fn default() -> Self {
        let budget = Arc::new(TemplateBudget {
            steps: AtomicUsize::new(0),
            bytes: AtomicUsize::new(0),
            started: Instant::now(),
        });
        let step_budget = Arc::clone(&budget);
        let mut template = Template::new("")
            .missing_key(MissingKey::Error)
            .max_range_iters(RANGE_ITERATIONS_MAX)
            .func(COUNT_STEPS, move |arguments| {
                if let [Value::Int(steps)] = arguments {
                    step_budget.spend_steps(usize::try_from(*steps).unwrap_or(STEPS_MAX))?;
                }
                Ok(Value::String("".into()))
            });
        for name in COMPARISONS.into_iter().chain(STRING_FUNCTIONS) {
            let budget = Arc::clone(&budget);
            template = template.func(name, move |arguments| {
                budget.spend_bytes(cost_of(name, arguments))?;
                call_builtin(name, arguments)
            });
        }
        Self { template, budget }
    }
}

impl BoundedTemplate {
    /// Adds a function. Its result is counted only after the call, so it must not be able to amplify its arguments.
    #[must_use]
    pub fn with_function(
        mut self,
        name: &str,
        function: impl Fn(&[Value]) -> TemplateResult<Value> + Send + Sync + 'static,
    ) -> Self {
        let budget = Arc::clone(&self.budget);
        self.template = self.template.func(name, move |arguments| {
            let result = function(arguments)?;
            budget.spend_bytes(size_of_value(&result))?;
            Ok(result)
        });
        self
    }

    /// Parses and runs `text`, and blocks until it ends. The outer result is that of parsing.
    ///
    /// Fails if the template is invalid or exceeds a limit. Output over [`CONFIG_BYTES_MAX`] is a
    /// [`TemplateError::Write`].
    pub fn run(self, text: &str, data: &Value) -> TemplateResult<TemplateResult<String>> {
        let parse_and_run = move || {
            let template = self.parse(text)?;
            let mut output = BoundedOutput(String::new());
            Ok(template
                .execute_template_fmt(&mut output, MAIN, data)
                .map(|()| output.0))
        };
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
            let thread = thread
                .spawn_scoped(scope, parse_and_run)
                .map_err(TemplateError::Io)?;
            let failed = |_panic| Err(TemplateError::Exec("the template engine failed".to_owned()));
            thread.join().unwrap_or_else(failed)
        })
    }

    fn parse(self, text: &str) -> TemplateResult<Template> {
        if else_branches(text) > ELSE_BRANCHES_MAX {
            return Err(over_limit(&format!("{ELSE_BRANCHES_MAX} `else if` branches")));
        }
        // Only this form of parsing rejects a template that is defined twice.
        drop(Template::new("").parse(text)?);
        let (main, definitions) = Parser::new(text, "{{", "}}")?.parse()?;
        let mut template = self.template;
        for definition in definitions {
            if !definition.body.is_empty_tree() || template.lookup(&definition.name).is_none() {
                template = template.add_parse_tree(&definition.name, with_step_count(definition.body));
            }
        }
        Ok(template.add_parse_tree(MAIN, with_step_count(main)))
    }
}

/// Counts the actions that start with `else if` or `else with`.
fn else_branches(text: &str) -> usize {
    let is_branch = |action: &&str| {
        let rest = action
            .trim_start_matches(['{', '-'])
            .trim_start()
            .strip_prefix("else");
        rest.map(str::trim_start)
            .is_some_and(|rest| rest.starts_with("if") || rest.starts_with("with"))
    };
    text.split("{{").filter(is_branch).count()
}

/// Makes a body count its own steps each time that it runs.
fn with_step_count(mut body: ListNode) -> ListNode {
    insert_step_count(&mut body);
    body
}

fn insert_step_count(body: &mut ListNode) {
    let (pos, steps) = (body.pos, steps_of_list(body));
    let steps = Number::Int(i64::try_from(steps).unwrap_or(i64::MAX));
    let args = vec![
        Expr::Identifier(pos, COUNT_STEPS.into()),
        Expr::Number(pos, steps),
    ];
    let pipe = PipeNode {
        pos,
        decl: Vec::new(),
        commands: vec![CommandNode { pos, args }],
        is_assign: false,
    };
    body.nodes.insert(0, Node::Action(ActionNode { pos, pipe }));
}

/// Returns the steps of one pass through `list`. Makes the `range` bodies in it count their own.
fn steps_of_list(list: &mut ListNode) -> usize {
    let steps_of_node = |node: &mut Node| match node {
        Node::List(list) => steps_of_list(list),
        Node::Action(action) => steps_of_pipe(&action.pipe),
        Node::Template(call) => call.pipe.as_ref().map_or(0, steps_of_pipe),
        Node::If(branch) | Node::With(branch) => {
            let otherwise = branch.else_body.as_mut().map_or(0, steps_of_list);
            steps_of_pipe(&branch.pipe) + steps_of_list(&mut branch.body).max(otherwise)
        }
        Node::Range(branch) => {
            insert_step_count(&mut branch.body);
            steps_of_pipe(&branch.pipe) + branch.else_body.as_mut().map_or(0, steps_of_list)
        }
        Node::Text(_) | Node::Define(_) | Node::Break(_) | Node::Continue(_) => 0,
    };
    1 + list.nodes.len() + list.nodes.iter_mut().map(steps_of_node).sum::<usize>()
}

fn steps_of_pipe(pipe: &PipeNode) -> usize {
    let operands = pipe.commands.iter().flat_map(|command| &command.args);
    pipe.decl.len() + operands.map(steps_of_operand).sum::<usize>()
}

fn steps_of_operand(operand: &Expr) -> usize {
    match operand {
        Expr::Pipe(_, pipe) => steps_of_pipe(pipe),
        Expr::Chain(_, inner, fields) => steps_of_operand(inner) + fields.len(),
        Expr::Field(_, fields) | Expr::Variable(_, _, fields) => fields.len().max(1),
        _ => 1,
    }
}

/// Returns the approximate size of a value when it is printed.
fn size_of_value(value: &Value) -> usize {
    match value {
        Value::String(text) => text.len() + 1,
        Value::List(items) => items.iter().map(size_of_value).sum::<usize>() + 1,
        Value::Map(map) => {
            map.iter()
                .map(|(key, value)| key.len() + size_of_value(value))
                .sum::<usize>()
                + 1
        }
        _ => SCALAR_BYTES,
    }
}

/// Returns the approximate number of bytes that a built-in function reads or writes at most.
fn cost_of(function: &str, arguments: &[Value]) -> usize {
    let (mut total, mut largest) = (0, 0);
    for size in arguments.iter().map(size_of_value) {
        (total, largest) = (total + size, size.max(largest));
        if total > VALUE_BYTES_MAX {
            return total;
        }
    }
    match (function, arguments.first()) {
        ("html" | "js" | "urlquery", _) => total * ESCAPE_FACTOR,
        ("printf", Some(Value::String(format))) => {
            // With an index, as in `%[1]s`, every verb can print the largest argument.
            let printed = if format.contains('[') { largest } else { 0 };
            let verbs = format.matches('%').count();
            let repeated = verbs.saturating_mul(printed * ESCAPE_FACTOR + widest_field(format));
            repeated.saturating_add(total * ESCAPE_FACTOR)
        }
        _ => total,
    }
}

/// Returns the largest width or precision that a format may specify.
fn widest_field(format: &str) -> usize {
    let width_of = |verb: &str| {
        let end = verb.find(char::is_alphabetic).unwrap_or(verb.len());
        let numbers = verb[..end].split(|c: char| !c.is_ascii_digit());
        let numbers = numbers.filter(|number| !number.is_empty());
        let widest = numbers.map(|number| number.parse().unwrap_or(WIDTH_MAX)).max();
        if verb[..end].contains('*') {
            WIDTH_MAX
        } else {
            widest.unwrap_or(0).min(WIDTH_MAX)
        }
    };
    format.split('%').skip(1).map(width_of).max().unwrap_or(0)
}

/// Calls one of the engine's own functions, which are reachable only through a template.
fn call_builtin(name: &str, arguments: &[Value]) -> TemplateResult<Value> {
    let fields = (0..arguments.len()).map(|index| format!("a{index}"));
    let operands: Vec<String> = fields.clone().map(|field| format!(".{field}")).collect();
    let data: BTreeMap<String, Value> = fields.zip(arguments.iter().cloned()).collect();
    let call = Template::new("").parse(&format!("{{{{{name} {}}}}}", operands.join(" ")))?;
    let text = call.execute_to_string(&Value::from(data))?;
    if COMPARISONS.contains(&name) {
        return Ok(Value::Bool(text == "true"));
    }
    Ok(Value::String(text.into()))
}

/// An output buffer that fails when it would exceed [`CONFIG_BYTES_MAX`].
struct BoundedOutput(String);

impl fmt::Write for BoundedOutput {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        if self.0.len() + text.len() > CONFIG_BYTES_MAX {
            return Err(fmt::Error);
        }
        self.0.push_str(text);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
