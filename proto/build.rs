//! Compiles the `.proto` files with protox, so that the build does not need `protoc`. Also generates the
//! table of message fields with which `src/wire/schema.rs` finds unknown and newer fields, and the list of
//! streaming methods.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    #[cfg(feature = "wire")]
    wire::compile()?;
    println!("cargo:rerun-if-changed=shoal/v1");
    Ok(())
}

#[cfg(feature = "wire")]
mod wire {
    use std::error::Error;
    use std::fmt::Write as _;
    use std::path::Path;

    use protox::prost_reflect::{DescriptorPool, MethodDescriptor};

    const PACKAGE: &str = "shoal.v1";

    /// Messages that contain secrets. `src/wire/redact.rs` implements `Debug` for them instead of the
    /// generated code.
    const REDACTED: [&str; 20] = [
        "AddNotifierRequest",
        "NotifierAdded",
        "BackupUrl",
        "PartUrl",
        "BackupChunk",
        "BlobChunk",
        "CertificatePem",
        "CommandSpec",
        "ContentChunk",
        "IssueCertificateRequest",
        "JoinRequest",
        "JoinToken",
        "PasswordFile",
        "Promote",
        "ReconnectRequest",
        "RegistryCredential",
        "RestoreRequest",
        "RestoreResponse",
        "UnlockKey",
        "UnlockRequest",
    ];

    pub(crate) fn compile() -> Result<(), Box<dyn Error>> {
        let files = std::fs::read_dir("shoal/v1")?.map(|entry| entry.map(|entry| entry.path()));
        let mut files = files.collect::<Result<Vec<_>, _>>()?;
        files.retain(|path| path.extension().is_some_and(|extension| extension == "proto"));
        files.sort();
        let mut compiler = protox::Compiler::new(["."])?;
        compiler
            .include_source_info(true)
            .include_imports(true)
            .open_files(files)?;

        let table = Path::new(&std::env::var("OUT_DIR")?).join("schema.rs");
        let pool = compiler.descriptor_pool();
        std::fs::write(&table, schema_table(&pool)?)?;
        std::fs::write(
            table.with_file_name("streaming_methods.rs"),
            streaming_methods(&pool),
        )?;

        let mut config = tonic_prost_build::Config::new();
        config.enable_type_names();
        tonic_prost_build::configure()
            .btree_map(".")
            .codec_path("crate::wire::schema::StrictCodec")
            .skip_debug(REDACTED.map(|message| format!("{PACKAGE}.{message}")))
            .compile_fds_with_config(compiler.file_descriptor_set(), config)?;
        Ok(())
    }

    fn path_of(method: &MethodDescriptor) -> String {
        format!("/{}/{}", method.parent_service().full_name(), method.name())
    }

    /// Generates an array of the paths of all methods that stream in either direction.
    fn streaming_methods(pool: &DescriptorPool) -> String {
        let methods = pool
            .services()
            .flat_map(|service| service.methods().collect::<Vec<_>>());
        let streaming = methods.filter(|method| method.is_client_streaming() || method.is_server_streaming());
        format!(
            "{:?}",
            streaming.map(|method| path_of(&method)).collect::<Vec<_>>()
        )
    }

    /// Generates the schema table that `src/wire/schema.rs` includes: a Rust expression that lists every
    /// message, sorted by name.
    fn schema_table(pool: &DescriptorPool) -> Result<String, Box<dyn Error>> {
        // The field option that holds the compatibility level at which a field was added.
        let level_option = pool
            .get_extension_by_name("shoal.v1.level")
            .ok_or("level.proto is missing")?;
        let mut messages: Vec<_> = pool
            .all_messages()
            .filter(|message| message.package_name() == PACKAGE)
            .collect();
        messages.sort_by(|one, other| one.full_name().cmp(other.full_name()));
        let operator_services = pool
            .services()
            .filter(|service| ["Control", "Local"].contains(&service.name()));
        let operator_methods: Vec<MethodDescriptor> = operator_services
            .flat_map(|service| service.methods().collect::<Vec<_>>())
            .collect();

        let mut table = String::from("&[\n");
        for message in &messages {
            let name = &message.full_name()[PACKAGE.len() + 1..];
            let request_of: Vec<String> = operator_methods
                .iter()
                .filter(|method| method.input() == *message)
                .map(path_of)
                .collect();
            writeln!(
                table,
                "MessageSchema {{ name: {name:?}, request_of: &{request_of:?}, fields: &["
            )?;
            for field in message.fields() {
                let (number, name) = (field.number(), field.name());
                let level = field
                    .options()
                    .get_extension(&level_option)
                    .as_u32()
                    .unwrap_or_default();
                let nested = messages
                    .iter()
                    .position(|other| field.kind().as_message() == Some(other));
                let repeated = field.is_list() || field.is_map();
                writeln!(
                    table,
                    "Field {{ number: {number}, name: {name:?}, level: {level}, nested: {nested:?}, repeated: {repeated} }},"
                )?;
            }
            table.push_str("] },\n");
        }
        Ok(table + "]")
    }
}
