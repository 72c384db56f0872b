_natterjack() {
  local -a subcommands described expl
  local -A targets helps kinds
  local word flag

  _natterjack_enter natterjack
  for word in ${(Q)words[2,CURRENT-1]}; do
    if [[ -n $flag ]]; then
      flag=
    elif [[ -n ${kinds[$word]} ]]; then
      flag=$word
    elif [[ -n ${targets[$word]} ]]; then
      _natterjack_enter ${targets[$word]}
    fi
  done
  if [[ -z $flag && $PREFIX == --*=* ]]; then
    flag=${PREFIX%%=*}
    compset -P 1 '*='
  fi

  if [[ -n $flag ]]; then
    case ${kinds[$flag]} in
      (FILE) _files ;;
      (DIR) _files -/ ;;
      (*\|*) _wanted values expl value compadd -- ${(s:|:)kinds[$flag]} ;;
      (*) _message -e values ${kinds[$flag]} ;;
    esac
  elif [[ $PREFIX == -* ]]; then
    for flag in ${(k)helps}; do
      described+=("$flag:${helps[$flag]}")
    done
    _describe -t flags flag described
  elif (( $#subcommands )); then
    _describe -t commands command subcommands
  else
    _files
  fi
}

if [[ $funcstack[1] == _natterjack ]]; then
  _natterjack "$@"
else
  compdef _natterjack natterjack
fi
