name: Rust
description: Installs Rust, and caches what the job downloads and builds with it.

inputs:
  version:
    description: Warnings are errors, so a new Rust could fail any change. All jobs that block something use this default.
    default: 1.100.1
  cache:
    description: With "false", the job neither restores nor saves a cache.
    default: "true"

runs:
  using: composite
  steps:
    - id: install
      shell: bash
      env:
        RUSTUP_TOOLCHAIN: ${{ inputs.version }}
      run: |
        rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
        echo "RUSTUP_TOOLCHAIN=$RUSTUP_TOOLCHAIN" >>"$GITHUB_ENV"
        echo "version=$(rustc --version | cut -d ' ' -f 2)" >>"$GITHUB_OUTPUT"
        # Installed tools are cached, but the programs of rustup in ~/.cargo/bin must not be.
        echo "CARGO_INSTALL_ROOT=$HOME/tools" >>"$GITHUB_ENV"
        echo "$HOME/tools/bin" >>"$GITHUB_PATH"
    - if: inputs.cache == 'true'
      uses: actions/cache@v6
      with:
        key: ${{ github.job }}-${{ steps.install.outputs.version }}-${{ hashFiles('Cargo.*', 'tests/releases', 'tests/run', 'packaging/tools') }}
        restore-keys: ${{ github.job }}-${{ steps.install.outputs.version }}-
        path: |
          ~/.cargo/registry/cache
          ~/.cargo/registry/index
          ~/tools
          target
          /tmp/sidecar-tests/gate
          /tmp/sidecar-tests/released
