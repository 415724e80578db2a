# Runs Sidekiq's jobs, schedule and dead set, with the worker on another node.
require "sidekiq/cli"
require "sidekiq/api"

first, second = ARGV.map { |port| {url: "redis://127.0.0.1:#{port}/3", network_timeout: 600} }
Redis.silence_deprecations = true
Sidekiq.logger = Sidekiq::Logger.new($stderr)
Sidekiq.redis = second
DONE = Queue.new

class Echo
  include Sidekiq::Worker
  sidekiq_options retry: 0

  def perform(text)
    raise ArgumentError if text.empty?
    DONE << text
  end
end

Sidekiq.death_handlers << ->(_job, _error) { DONE << "dead" }
Sidekiq::Launcher.new(Sidekiq.options.merge!(queues: ["default"], concurrency: 2)).run

# A scheduled job is a member of a sorted set, and this one is longer than a row's key.
long = "x" * 10_000
producer = Sidekiq::Client.new(Sidekiq::RedisConnection.create(first))
producer.push_bulk("class" => Echo, "args" => [["a"], ["b"], [""]])
producer.push("class" => Echo, "args" => [long], "at" => 1)
Sidekiq::Scheduled::Enq.new.enqueue_jobs

done = Array.new(4) { DONE.pop }.sort
raise "wrong jobs: #{done}" unless done == ["a", "b", "dead", long]
stats = Sidekiq::Stats.new
sizes = [stats.enqueued, stats.scheduled_size, stats.dead_size]
raise "wrong sizes: #{sizes}" unless sizes == [0, 0, 1]
$stdout.syswrite("ok\n")
exit!(0)
