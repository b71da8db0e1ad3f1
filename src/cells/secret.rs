//! Reads secrets from environment variables.

use crate::model::Secret;

use super::environment::Environment;

/// Reads a secret from an environment variable.
pub(super) fn from_variable(variable: &str, environment: &Environment) -> Result<Secret, String> {
    let Some(value) = environment.variable(variable) else {
        // What does not look like a name may be the secret itself, such as `bob:password`.
        let is_name = variable.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'_');
        let variable = if is_name { variable } else { "***" };
        return Err(format!("the variable {variable:?} is not set"));
    };
    match value.into_string() {
        Ok(value) if !value.is_empty() => Ok(Secret::new(value)),
        Ok(_) => Err(format!("the variable {variable:?} is empty")),
        // The message must not contain the value.
        Err(_) => Err(format!("the variable {variable:?} is not UTF-8")),
    }
}
