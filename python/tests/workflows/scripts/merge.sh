#!/usr/bin/env bash
# shellcheck disable=SC2154
cat "${snakemake_input[0]}" "${snakemake_input[1]}" >"${snakemake_output[0]}"
