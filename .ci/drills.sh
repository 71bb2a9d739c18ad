# shellcheck shell=bash
# Reads the headers in which drills and benchmarks say what runs them. For `.ci/run`, `.ci/full` and `.ci/lint`, which
# source it in the repository's root.
#
# Each folder of chaos/drills and chaos/bench has an executable `run`. Its first comment ends with these lines:
#
#   gate: no, or POSITION | STEP            once; the gate starts `run` in the order of the positions, longest first
#   full: PART | STEP | NEEDS | COMMAND     for each step of `.ci/full`
#   also: SCRIPT                            for a folder that only another script runs
#
# NEEDS is `-`, or words that `.ci/full` defines. COMMAND is split at spaces and runs in the repository's root, with
# `./` standing for the header's folder. A word may be one of the variables that the step's needs provide.

header_error() {
  echo "$1: $2; see the form of headers in .ci/drills.sh" >&2
  return 1
}

# Prints the variables that a need provides, or fails if there is no such need.
variables_of() {
  if [[ $1 =~ ^(programs|library|source)@last$ ]]; then
    case ${BASH_REMATCH[1]} in
      programs) echo OLD_BIN ;;
      library) echo OLD_LIB NEW_LIB ;;
    esac
    echo OLD_COMMIT
  elif [[ $1 =~ ^(programs|examples|sdks)$ ]]; then
    echo BIN
  else
    [[ $1 =~ ^(library|loop-devices|root|namespaces|quiet)$ ]]
  fi
}

# full_record FILE PART STEP NEEDS COMMAND: checks a line `full:`, and prints its record.
full_record() {
  local file=$1 needs words need word provided='' command=()
  read -ra needs <<<"$4"
  read -ra words <<<"$5"
  [ "$4" != - ] || needs=()

  for need in "${needs[@]}"; do
    provided+=" $(variables_of "$need")" || header_error "$file" "found the unknown need '$need'" || return
  done
  # These needs use the current programs.
  if [[ $4 =~ loop-devices|library@ && ${needs[0]} != programs ]]; then
    header_error "$file" "found the needs '$4', expected 'programs' first" || return
  fi

  for word in "${words[@]}"; do
    [[ $word != ./* ]] || word=${file%/*}/${word#./}
    if [[ $word =~ ^\$([A-Z_]+)(/[a-z-]+)?$ ]]; then
      grep -qw "${BASH_REMATCH[1]}" <<<"$provided" || header_error "$file" "no need of '$3' provides $word" || return
    elif [[ ! $word =~ ^[[:alnum:]_./=,:-]+$ ]]; then
      header_error "$file" "found $word in a command, expected a plain word or a variable" || return
    elif [[ $word =~ ^(chaos|\.ci)/ && ! -e $word ]]; then
      header_error "$file" "the step '$3' names $word, which does not exist" || return
    fi
    command+=("$word")
  done
  printf 'full\t%s\t%s\t%s\t%s\n' "$2" "$3" "$4" "${command[*]}"
}

# read_header FILE: checks a header, and prints its records.
read_header() {
  local file=$1 lines line count=0 is_run=''
  local field='([^|[:space:]]([^|[:cntrl:]]*[^|[:space:]])?)' bar=' +\| '
  mapfile -t lines < <(awk '!/^#/ { exit } /^# gate:/ { within = 1 } within' "$file")
  [ ${#lines[@]} -gt 0 ] || header_error "$file" "found no line '# gate:' in the first comment" || return
  if [ "$(grep -ciE '^#\s*(gate|full|also)\s*:|^#.*\|.*\|.*\|.*\./' "$file")" -gt ${#lines[@]} ]; then
    header_error "$file" "found a line of the header before '# gate:', or after the first comment" || return
  fi

  for line in "${lines[@]}"; do
    count=$((count + 1))
    if [[ $count = 1 && $line = '# gate: no' ]]; then
      continue
    elif [[ $count = 1 && $line =~ ^#\ gate:\ ([1-9][0-9]*)$bar$field$ ]]; then
      printf 'gate\t%s\t%s\t%s\n' "${BASH_REMATCH[1]}" "${BASH_REMATCH[2]}" "$file"
    elif [[ $line =~ ^#\ full:\ ([a-z][a-z-]*)$bar$field$bar$field$bar$field$ ]]; then
      full_record "$file" "${BASH_REMATCH[1]}" "${BASH_REMATCH[2]}" "${BASH_REMATCH[4]}" "${BASH_REMATCH[6]}" || return
    elif [[ $line =~ ^#\ also:\ ([^ ]+)$ ]]; then
      grep -qsE "^[^#]*$file" "${BASH_REMATCH[1]}" || header_error "$file" "${BASH_REMATCH[1]} does not run it" || return
    else
      header_error "$file" "cannot read the line '$line'" || return
    fi
    is_run=yes
  done
  [ -n "$is_run" ] || header_error "$file" "nothing runs it"
}

# Prints the records of all headers, or nothing if one of them is wrong. Their fields are separated by tabs:
# `gate POSITION STEP PATH` and `full PART STEP NEEDS COMMAND`.
read_headers() {
  local folder headers repeated
  headers=$(read_header .ci/full) || return
  for folder in chaos/drills/* chaos/bench/*; do
    [[ -f $folder/run && -x $folder/run ]] || header_error "$folder" "expected a folder with an executable 'run'" || return
    headers+=$'\n'$(read_header "$folder/run") || return
  done

  # The lanes of the gate claim a step by its name, so they would run only one of two steps with the same name.
  repeated=$(grep . <<<"$headers" | cut -f 1,3 | sort | uniq -d | cut -f 2)
  [ -z "$repeated" ] || header_error "$repeated" "two steps have this name" || return
  grep . <<<"$headers"
}

# Prints `STEP<TAB>PATH` for each drill of the gate, longest first. If any header is wrong, it prints nothing and fails,
# so call it where its status counts, as in `drills=$(gate_drills)`.
gate_drills() {
  local headers
  headers=$(read_headers) || return
  grep '^gate' <<<"$headers" | sort -n -k 2,2 | cut -f 3,4
}
