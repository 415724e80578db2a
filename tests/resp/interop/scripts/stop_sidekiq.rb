# Starts Sidekiq with the given connection options, and fills its threads with jobs that never end.
# At SIGTERM, one of them fails and Sidekiq shuts down. That job is dead if it has no retries.
require "json"
require "sidekiq/cli"

options, count, bytes, retries = ARGV.map { |text| JSON.parse(text, symbolize_names: true) }
Redis.silence_deprecations = true
Sidekiq.logger.level = :error
Sidekiq.redis = options.merge(size: count + 5)
STARTED, FAILURES, signals = Array.new(3) { Queue.new }
trap("TERM") { signals << true }

class Endless
  include Sidekiq::Worker

  def perform(_text)
    STARTED << true
    raise FAILURES.pop
  end
end

launcher = Sidekiq::Launcher.new(Sidekiq.options.merge!(queues: %w[a b], concurrency: count, timeout: 1))
count.times do |no|
  queue = no < 3 ? "b" : "a"
  Sidekiq::Client.push("class" => Endless, "args" => ["j" * bytes], "queue" => queue, "retry" => retries)
end
launcher.run
count.times { STARTED.pop }
warn "running"
signals.pop
FAILURES << ArgumentError
launcher.stop
warn "stopped"
exit!(0)
