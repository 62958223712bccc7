# Commands for HBase's shell. The first one that fails ends it with an error.

def check(expected, actual)
  raise "expected #{expected.inspect}, got #{actual.inspect}" unless expected == actual
end

status
create_namespace 'plant'
list_namespace
create 'plant:pumps', { NAME => 'd', VERSIONS => 3 }, SPLITS => ['m']
check ['plant:pumps'], list.to_a
describe 'plant:pumps'
put 'plant:pumps', 'a', 'd:state', 'running'
put 'plant:pumps', 'z', 'd:state', 'stopped'
incr 'plant:pumps', 'z', 'd:starts', 41
get_counter 'plant:pumps', 'z', 'd:starts'
get 'plant:pumps', 'a'
scan 'plant:pumps', FILTER => "ValueFilter(=, 'substring:stop')"
check 2, count('plant:pumps')
deleteall 'plant:pumps', 'a'
check 1, count('plant:pumps')
alter 'plant:pumps', NAME => 'added', TTL => 86_400
describe 'plant:pumps'
truncate 'plant:pumps'
check 0, count('plant:pumps')
disable 'plant:pumps'
drop 'plant:pumps'
drop_namespace 'plant'
puts 'all commands succeeded'
exit
